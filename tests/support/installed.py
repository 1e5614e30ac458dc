"""fedfleet installed from its package, outside the repository."""

import fcntl
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from tests.support.pages import ROOT


def run(*argv, **options):
    done = subprocess.run([str(word) for word in argv], capture_output=True, text=True, timeout=300, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def installed(folder):
    """Return the bin directory of one installation for all workers, which then share its fork servers too."""
    place = (folder.parent if "PYTEST_XDIST_WORKER" in os.environ else folder) / "install"
    with place.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (place / "complete").exists():
            _, wheel = build_distributions(place)
            create_environment(place / "venv", "--no-index", wheel)
            (place / "complete").touch()
    return place / "venv" / "bin"


def build_distributions(place):
    """Build the sdist from a copy of the checkout, and the wheel from the sdist. Return both paths."""
    files = run("git", "ls-files", "-co", "--exclude-standard", "--", ":!tests", cwd=ROOT).splitlines()
    for name in files:
        if (ROOT / name).is_file():
            (place / "source" / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, place / "source" / name)
    build = "from setuptools import build_meta as b; b.build_{}({!r})"
    run(sys.executable, "-c", build.format("sdist", str(place)), cwd=place / "source")
    (archive,) = place.glob("*.tar.gz")
    shutil.unpack_archive(archive, place / "archive", filter="data")
    (unpacked,) = (place / "archive").iterdir()
    run(sys.executable, "-c", build.format("wheel", str(place)), cwd=unpacked)
    (wheel,) = place.glob("*.whl")
    return archive, wheel


def create_environment(directory, *pip_arguments):
    """Install fedfleet in a new environment that shares this one's dependencies, and return its bin directory."""
    venv.create(directory)
    python = directory / "bin" / "python"
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", *pip_arguments)
    packages = Path(run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))").strip())
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    programs = Path(sys.executable).parent
    for program in (*programs.glob("flwr*"), *programs.glob("flower-*"), programs / "hf"):
        text = program.read_text().split("\n", 1)[1]
        (python.parent / program.name).write_text(f"#!{python}\n{text}")
        (python.parent / program.name).chmod(0o755)
    return python.parent
