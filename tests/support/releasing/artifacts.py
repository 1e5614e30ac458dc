"""Builds a release's wheel, sdist, charts and images, with the code that users and tests run."""

import json
import shutil
import subprocess
import sys
import tempfile
import zipfile
from fnmatch import fnmatch
from pathlib import Path

from edge.fleet.images.recipe import BUILD_FILES, PACKAGES
from fl import __version__
from fl.config import charts
from helm import tools
from tests.support.installed import build_distributions
from tests.support.pages import ROOT
from tests.support.releasing.checks import ReleaseError, git, summarise

CHARTS = ("fl-server", "fl-site")
IMAGES = ("server", "site", "site-torch", "serving")
"""The images that the cluster tests run. The GPU images are not tested, so a release omits them."""
CARRIED = (*BUILD_FILES, "examples", *(f"helm/{chart}" for chart in CHARTS))
"""The files and directories that ``setup.py`` copies into the package."""
NOT_PACKAGED = ("*.proto", "helm/*/ci/*")


def build(step, dist):
    """Replace ``dist/STEP``, and return its files. A failure leaves neither partial nor outdated artifacts."""
    target = dist / step
    builder = {"wheel": _build_wheel, "charts": _build_charts, "images": _build_images}[step]
    try:
        dist.mkdir(exist_ok=True)
        if target.exists():
            shutil.rmtree(target)
        with tempfile.TemporaryDirectory(dir=dist, prefix=".") as scratch:
            staged = Path(scratch, step)
            staged.mkdir()
            builder(staged)
            staged.rename(target)
    except OSError as err:
        raise ReleaseError(f"cannot build {target}: {err}; check the permissions and the free space") from None
    return sorted(target.iterdir())


def check_wheel(wheel, root):
    """The wheel is built from the sdist, so this also finds a file that the sdist lacks."""
    with zipfile.ZipFile(wheel) as archive:
        members = set(archive.namelist())
    for sources, prefix, setting in [
        (PACKAGES, "", "package-data in pyproject.toml"),
        (CARRIED, "fl/carried_folders/", "MANIFEST.in and setup.py"),
    ]:
        tracked = git(root, "ls-files", *sources)
        expected = [name for name in tracked if not any(fnmatch(name, pattern) for pattern in NOT_PACKAGED)]
        missing = [name for name in expected if prefix + name not in members]
        if missing:
            raise ReleaseError(f"the wheel lacks {summarise(missing)}; extend {setting}")


def _build_wheel(out):
    with tempfile.TemporaryDirectory() as scratch:
        try:
            sdist, wheel = build_distributions(Path(scratch))
        except (AssertionError, subprocess.TimeoutExpired) as err:
            cause = str(err).strip().rpartition("\n")[2]
            raise ReleaseError(
                f"the wheel does not build: {cause}; check pyproject.toml, MANIFEST.in and the version of setuptools"
            ) from None
        check_wheel(wheel, ROOT)
        shutil.copy(sdist, out)
        shutil.copy(wheel, out)


def _build_charts(out):
    try:
        helm = tools.program()
    except tools.NoHelmError as err:
        raise ReleaseError(f"{err}; install Helm") from None
    for chart in CHARTS:
        archive = charts.package(chart, out)
        values = charts.directory(chart) / "ci/every-option.yaml"
        done = subprocess.run([helm, "template", archive, "--values", values], capture_output=True, text=True)
        if done.returncode:
            cause = " ".join(done.stderr.split())
            raise ReleaseError(f"{archive.name} does not render: {cause}; correct helm/{chart}, and run `make charts`")


def _build_images(out):
    command = [sys.executable, "-m", "fl.cli", "fleet", "images", *IMAGES, "--json"]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)  # stderr shows the progress
    result = json.loads(done.stdout or "{}")
    if done.returncode:
        cause = result.get("error", f"`fl fleet images` ended with status {done.returncode}")
        fix = result.get("hint") or "fix that, and run `make release STEPS=images`"
        raise ReleaseError(f"{cause}; {fix}")
    for name, image in result["images"].items():
        shutil.copyfile(image["archive"], out / f"fl-{name}-{__version__}.tar")
