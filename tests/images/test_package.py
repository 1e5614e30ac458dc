"""The last step of an image's build, with the newest pip, as in a build, in a temporary directory."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.images.test_check_jetson import add_package

pytestmark = [pytest.mark.download, pytest.mark.extended]

IMAGES = Path(__file__).parents[2] / "images"


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    mount = tmp_path_factory.mktemp("mnt")
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", mount / "checker", "pip"], check=True)
    (mount / "context").symlink_to(IMAGES)
    return mount


def check(home, mount, image, requirement):
    """Check an image that has the metadata of NVIDIA's cuSPARSELt for arm64, with this requirement."""
    venv.create(home, symlinks=True)
    (site,) = home.glob("lib/python*/site-packages")
    for name in ("server", "edge", "simulations", "numpy"):
        (site / name).mkdir()
    (home / "bin/fl").touch()
    add_package(site, "cusparselt", requirement)
    (site / "cusparselt-1.0.dist-info/WHEEL").write_text("Wheel-Version: 1.0\nTag: py3-none-manylinux2014_sbsa\n")
    add_package(site, "fedfleet", "flwr" if image == "serving" else "cusparselt")
    script = (IMAGES / "package.sh").read_text().replace("/mnt/", f"{mount}/").replace("/opt/fedfleet", str(home))
    environment = {"IMAGE": image, "PATH": f"{home}/bin:{os.defpath}"}
    return subprocess.run(["sh", "-c", script, "package.sh", "check"], env=environment, capture_output=True, text=True)


@pytest.mark.parametrize("image", ["site-cuda", "site-jetson", "serving"])
@pytest.mark.parametrize(("requirement", "status"), [("fedfleet", 0), ("fedfleet>=2", 1), ("absent", 1)])
def test_only_a_missing_or_conflicting_requirement_stops_a_build(tmp_path, mount, image, requirement, status):
    result = check(tmp_path, mount, image, requirement)
    assert result.returncode == status, result.stderr
    assert (requirement in result.stderr) == bool(status)


@pytest.mark.parametrize("image", ["site-cuda", "serving"])
def test_a_pip_that_cannot_run_stops_a_build(tmp_path, image):
    assert check(tmp_path, tmp_path / "absent", image, "fedfleet").returncode == 1
