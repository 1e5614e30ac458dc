"""The command line of ``make test-host``; see docs/how-to/test-a-site.md."""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.support.acceptance.report import Report
from tests.support.acceptance.scenario import Scenario

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.support.acceptance", description=__doc__)
    parser.add_argument("--host", required=True, help="[USER@]HOST[:PORT] of a disposable host")
    parser.add_argument("--distro", required=True, choices=("k3s", "microk8s", "existing"))
    parser.add_argument("--fingerprint", help="of the host's SSH key, if it is not in known_hosts")
    parser.add_argument("--ssh-key", type=Path, help="the private key that logs in")
    parser.add_argument("--bundle-extra", type=Path, help="a YAML file with more keys for bundle.yaml")
    parser.add_argument("--report", type=Path, default=Path("build/host-report.md"))
    parser.add_argument("--keep", type=int, choices=(0, 1), help="1 leaves the sites installed")
    parser.add_argument("--yes", type=int, choices=(0, 1), help="1 changes the host without asking")
    return parser.parse_args()


def main():
    options = parse_options()
    directory = Path(tempfile.mkdtemp(prefix="fl-host-"))
    report = Report(options.report, directory)
    scenario = Scenario(options, directory, report)
    report.plan([*scenario.steps, *scenario.final_steps])
    try:
        report.save()
    except OSError as error:
        directory.rmdir()
        sys.exit(f"cannot write {options.report}: {error.strerror}; choose another REPORT")
    for number in SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        for title, action in scenario.steps.items():
            if not report.run(title, action):
                break
        for title, action in scenario.final_steps.items():
            report.run(title, action)
    finally:
        for number in SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        scenario.shell.stop_all()
        report.save()
        if scenario.is_installed:
            print(f"The sites may still be installed. Their fleet file and the centre's keys are in {directory}.")
        else:
            shutil.rmtree(directory)
        print(f"Result: {report.result}. The report is {options.report}.")
    return {"passed": 0, "interrupted": 130}.get(report.result, 1)


if __name__ == "__main__":
    sys.exit(main())
