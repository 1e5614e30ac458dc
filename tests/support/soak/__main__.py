"""Apply seeded faults to a real federation, and check that they change nothing. Needs root."""

import argparse
import logging
import os
import secrets
import shutil
import sys
import tempfile
from pathlib import Path

from fl.system.processes.supervision import Group
from tests.support.soak import schedule
from tests.support.suite import forks

# In its own namespaces, the soak cannot signal, reach or fill anything else, and nothing outlives it.
# The shell is PID 1, which reaps the orphans.
ISOLATED = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
ISOLATED += ["sh", "-c", 'ip link set lo up && "$@"; exit $?', "sh"]
ENVIRONMENT = {
    "FEDFLEET_HUNG_AFTER_S": "30",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "ORT_DISABLE_TELEMETRY": "1",
    "OMP_WAIT_POLICY": "passive",
    "OPENBLAS_THREAD_TIMEOUT": "4",
}


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.support.soak", description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="default: a random one")
    parser.add_argument("--faults", type=int, default=150)
    parser.add_argument("--store", choices=("sqlite", "postgresql"), default="sqlite")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.faults < 1:
        parser.error(f"--faults is {options.faults}, must be at least 1")
    if os.geteuid() != 0:
        parser.error("only root can create the namespaces and the small disks; use sudo")
    if not options.isolated:
        argv = [*ISOLATED, sys.executable, "-m", __package__, *sys.argv[1:], "--isolated"]
        # A developer's own settings, such as the URL of a store, must not reach the federation.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FEDFLEET_")}
        inherited["FEDFLEET_LOGIN_FILE"] = os.path.join(os.devnull, "login.json")
        os.execvpe(argv[0], argv, inherited | ENVIRONMENT)

    command = f"make soak SEED={options.seed} FAULTS={options.faults} STORE={options.store}"
    bursts = schedule.draw(options.seed, options.faults, options.store)
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"{command}, in {folder}", flush=True)
    problems = _run(folder, bursts, options.store, schedule.SITES[options.seed % len(schedule.SITES)])
    if problems:
        sys.exit(describe_failure(command, bursts, problems, folder))
    shutil.rmtree(folder)
    print(f"passed: {command}")


def describe_failure(command, bursts, problems, folder):
    lines = ["schedule:", schedule.describe(bursts), "failed checks:", *problems]
    lines += [f"the state directories and logs are in {folder}", f"failed: {command}"]
    return "\n".join(lines)


def _run(folder, bursts, store, losing_site):
    from tests.support.soak.runner import soak  # slow, so only inside the namespaces

    handlers = [logging.StreamHandler(sys.stdout), logging.FileHandler(folder / "soak.log")]
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S", handlers=handlers)
    logging.getLogger(__package__).setLevel(logging.INFO)
    for name in ("tmp", "forks"):
        (folder / name).mkdir()
    os.environ["TMPDIR"] = str(folder / "tmp")
    with Group() as group:
        forks.install(forks.Servers(str(folder / "forks"), group.number, forks.context()))
        return soak(folder, bursts, store, losing_site)


if __name__ == "__main__":
    main()
