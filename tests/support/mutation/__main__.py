"""Apply seeded random mutations to the code in areas.toml, and fail if the tests catch under 90 % of them.

For each survivor, add a test. If the mutant does not change behaviour, add it to equivalent.toml instead.
"""

import argparse
import gc
import importlib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from hypothesis import Phase, settings

from tests.support.mutation.mutants import Mutant, mutants_of, sample
from tests.support.mutation.runner import BaselineError, baseline, caught_by

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
CONFIG = tomllib.loads((HERE / "areas.toml").read_text())
EQUIVALENT = tomllib.loads((HERE / "equivalent.toml").read_text())
REQUIRED_PERCENT = 90
LIBRARIES = (
    "cryptography.x509 fastapi flwr.serverapp pandas scipy.stats sklearn.datasets "
    "sklearn.metrics sqlalchemy torch torch._dynamo"
)


def expand(tree: Path, patterns: list[str]) -> list[str]:
    for pattern in patterns:
        if not any(tree.glob(pattern)):
            sys.exit(f"no file matches {pattern}: correct {HERE / 'areas.toml'}")
    return sorted({str(path.relative_to(tree)) for pattern in patterns for path in tree.glob(pattern)})


def copy_repository(tree: Path) -> None:
    """Copy the working tree, without the files that Git ignores."""
    listed = subprocess.check_output(["git", "ls-files", "-zco", "--exclude-standard"], cwd=ROOT, text=True)
    for name in listed.split("\0"):
        if (ROOT / name).is_file():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, tree / name)


def choose(tree: Path, seed: int, count: int, names: list[str]) -> dict[str, list[Mutant]]:
    """Each area's equal share of the sample, or only the named areas and mutants."""
    chosen = {}
    for index, (area, paths) in enumerate(CONFIG["areas"].items()):
        files = expand(tree, paths["sources"])
        mutants = [mutant for file in files for mutant in mutants_of(file, (tree / file).read_text())]
        if not names or area in names:
            chosen[area] = sample(mutants, seed, len(range(index, count, len(CONFIG["areas"]))))
        else:
            chosen[area] = [mutant for mutant in mutants if mutant.name in names]
    if unknown := set(names) - set(chosen) - {mutant.name for mutants in chosen.values() for mutant in mutants}:
        sys.exit(f"no area or mutant is named {', '.join(sorted(unknown))}: use a name that a run printed")
    return chosen


def prepare_forks() -> None:
    """Import the large libraries once, and stop Hypothesis from shrinking failures."""
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    for library in LIBRARIES.split():
        importlib.import_module(library)
    settings.register_profile("mutation", phases=[Phase.explicit, Phase.generate])
    settings.load_profile("mutation")  # the profiles of conftest.py inherit from it
    gc.freeze()


def survivors_of(tree: Path, tests: list[str], mutants: list[Mutant]) -> list[Mutant]:
    candidates = baseline(tree, [*tests, "-k", f"not ({' or '.join(CONFIG['too_slow'])})"], mutants)
    survivors = []
    for number, mutant in enumerate(mutants, 1):
        test = caught_by(tree, mutant, candidates[mutant.name])
        outcome = f"caught by {test}" if test else f"SURVIVED (tests run: {len(candidates[mutant.name])})"
        print(f"  {number}/{len(mutants)} {mutant.name} {mutant.path}:{mutant.node.lineno} {outcome}", flush=True)
        if not test:
            survivors.append(mutant)
    return survivors


def report(mutants: list[Mutant], survivors: list[Mutant]) -> int:
    """Print the survivors and the score, and return the exit status."""
    for mutant in survivors:
        print(f"survivor {mutant.name} at line {mutant.node.lineno} of {mutant.key}")
    total = sum(mutant.key not in EQUIVALENT for mutant in mutants)
    caught = total - len(survivors)
    print(f"caught: {caught} of {total} ({REQUIRED_PERCENT} % required); equivalent: {len(mutants) - total}")
    return int(100 * caught < REQUIRED_PERCENT * total)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.mutation", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"only these mutants, or these areas: {', '.join(CONFIG['areas'])}")
    parser.add_argument("--seed", type=int, default=0, help="seed of the sample (default: 0)")
    parser.add_argument("--count", type=int, default=100, help="mutants in all areas together (default: 100)")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="run these tests instead of each area's")
    options = parser.parse_args()
    if options.count < 1:
        parser.error(f"--count must be at least 1, not {options.count}")
    survivors = []
    with tempfile.TemporaryDirectory(dir=os.environ.get("PYTEST_DEBUG_TEMPROOT")) as directory:
        tree = Path(directory).resolve() / "tree"
        copy_repository(tree)
        chosen = choose(tree, options.seed, options.count, options.names)
        prepare_forks()
        for area, drawn in chosen.items():
            if mutants := [mutant for mutant in drawn if mutant.key not in EQUIVALENT]:
                print(f"{area}: running the unmutated tests", flush=True)
                tests = options.tests or expand(tree, CONFIG["areas"][area]["tests"])
                try:
                    survivors += survivors_of(tree, tests, mutants)
                except BaselineError as error:
                    sys.exit(f"{error}\nthe {area} tests fail without a mutant: fix them first")
    return report([mutant for drawn in chosen.values() for mutant in drawn], survivors)


if __name__ == "__main__":
    sys.exit(main())
