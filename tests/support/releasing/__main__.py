"""Check a release and build it in dist/. The first step that fails ends the run."""

import argparse
import datetime
import sys

from tests.support.pages import ROOT
from tests.support.releasing import artifacts, checks, results

STEPS = ("tree", "version", "pins", "changelog", "results", "wheel", "charts", "images")


def run_step(step, tag):
    match step:
        case "tree":
            checks.check_tree(ROOT)
        case "version":
            checks.check_versions(ROOT)
            checks.check_tag(ROOT, tag)
        case "pins":
            checks.check_pins(datetime.datetime.now(datetime.UTC).date())
        case "changelog":
            checks.check_changelog(ROOT)
        case "results":
            print("\n".join(results.check_results(ROOT)))
        case _:
            for path in artifacts.build(step, ROOT / "dist"):
                print(path.relative_to(ROOT))


def main(argv=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", default=STEPS, help=f"default: {' '.join(STEPS)}")
    parser.add_argument("--tag", help="the release's tag, which need not exist yet")
    options = parser.parse_args(argv)
    try:
        for step in options.steps:
            if step not in STEPS:
                raise checks.ReleaseError(f"there is no step {step}; choose from {', '.join(STEPS)}")
        for step in options.steps:
            print(f"==> {step}", flush=True)
            run_step(step, options.tag)
    except (checks.ReleaseError, OSError) as err:
        print(f"release: error: {err}", file=sys.stderr)
        return 1
    omitted = [step for step in STEPS if step not in options.steps]
    print(f"==> passed; not run: {', '.join(omitted)}" if omitted else "==> all steps passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
