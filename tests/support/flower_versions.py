"""Install another Flower version and run the tests of the code that depends on Flower's private API against it.

``python -m tests.support.flower_versions 1.43.0`` (``make flower VERSION=1.43.0``) runs the contract tests on that
version, then a mixed-version run with each version at the centre in turn; ``--quick`` skips the mixed run. The default
version is the other one that ``pyproject.toml`` allows. Each version's virtual environment is created once. It contains
only the packages that differ and takes the rest from the current environment.
"""

import fcntl
import os
import subprocess
import sys
import sysconfig
import venv
from importlib.metadata import version
from pathlib import Path

from fl.flower.wire import versions

ROOT = Path(__file__).parents[2]
KNOWN = versions.SUPPORTED
"""Those that ``pyproject.toml`` allows."""

ASKED = versions.TRIAL_ENV_VAR
"""Version to try a round with, in the environment of the tests."""

CONTRACT = (
    "tests/fl/flower",
    "tests/server/flower",
    "tests/server/api/test_flower_control.py",
    "tests/server/api/test_flwr_cli.py",
    "tests/simulations/engine/flower",
    "tests/edge/test_supernode.py",
)
MIXED = ("tests/e2e/test_flower_versions.py", "tests/e2e/test_flwr_cli.py")


def installed():
    return version("flwr")


def other():
    """The version to try beside the installed one."""
    return os.environ.get(ASKED) or next(known for known in KNOWN if known != installed())


def python(wanted):
    """The Python of an environment with that version of Flower.

    Raises:
        OSError: If the package index does not have it, or does not answer.
    """
    if wanted == installed():
        return Path(sys.executable)
    folder = ROOT / ".fedfleet" / "flower" / wanted
    folder.parent.mkdir(parents=True, exist_ok=True)
    with (folder.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "done").exists():
            _make(folder, wanted)
            (folder / "done").touch()
    return folder / "bin" / "python"


def _make(folder, wanted):
    venv.create(folder, clear=True, with_pip=False, symlinks=True)
    own = next(folder.glob("lib/python*/site-packages"))
    own.joinpath("beside.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", str(folder / "bin/python")]
    done = subprocess.run([*pip, "install", "-q", f"flwr=={wanted}"], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"flwr {wanted} cannot be installed: {done.stderr.strip().splitlines()[-1]}")


def main(wanted, *, quick=False, options=()):
    """Test a Flower version, and exit with the status of the first failing test run."""
    try:
        chosen = python(wanted)
    except OSError as err:
        sys.exit(f"flower: error: {err}")
    tried = [(CONTRACT, chosen), ((*MIXED, "-m", "federation"), sys.executable)]
    for words, run_by in tried[:1] if quick else tried:
        print(f"==> {' '.join(words)}, with flwr {wanted}", flush=True)
        done = subprocess.run(
            [run_by, "-m", "pytest", "-q", "-p", "no:cacheprovider", *words, *options],
            cwd=ROOT,
            env={**os.environ, ASKED: wanted},
            check=False,
        )
        if done.returncode:
            sys.exit(done.returncode)
    print(f"flwr {wanted} is compatible with fedfleet")


if __name__ == "__main__":
    given = [word for word in sys.argv[1:] if not word.startswith("-")]
    for_pytest = [word for word in sys.argv[1:] if word not in (*given, "--quick")]
    main(*(given or [other()]), quick="--quick" in sys.argv, options=for_pytest)
