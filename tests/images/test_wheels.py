"""Each image gets its extras, an app's requirements and the right build of PyTorch."""

import os
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from images import wheels

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


@pytest.mark.parametrize("image", wheels.IMAGES)
def test_the_extras_of_every_image_exist(image):
    assert set(wheels.select_extras(PROJECT, image, "")) <= set(PROJECT["optional-dependencies"])


def test_the_server_can_export_traces_and_every_task_image_can_read_dicom():
    assert "otel" in wheels.select_extras(PROJECT, "server", "")
    for image in wheels.IMAGES.keys() - {"server", "site", "serving"}:
        assert "dicom" in wheels.select_extras(PROJECT, image, "")


def requirements(image, extras=""):
    found = wheels.select_requirements(PROJECT, image, wheels.select_extras(PROJECT, image, extras))
    return {Requirement(one).name for one in found}


def test_the_serving_image_has_only_the_model_servers_packages():
    assert requirements("serving") == set(wheels.IMAGES["serving"].only)
    assert requirements("serving").isdisjoint({"flwr", "torch", "grpcio", "cryptography", "pyarrow"})


def test_an_extra_that_includes_others_does_not_fetch_fedfleet_from_the_package_index():
    found = requirements("site", "export")
    assert {"onnxscript", "onnxruntime", "torch"} <= found
    assert "fedfleet" not in found


@pytest.mark.parametrize(
    ("image", "extras", "message"),
    [
        ("gpu", "", "there is no image 'gpu'; choose one of server, site, "),
        ("site", "plot,dicon", "unknown extra 'dicon'; choose from .*dicom"),
        ("site-jetson", "text", "would replace Jetson's PyTorch"),
    ],
)
def test_a_wrong_build_argument_stops_the_build(image, extras, message):
    with pytest.raises(SystemExit, match=message):
        wheels.select_extras(PROJECT, image, extras)


@pytest.fixture
def collect(tmp_path):
    """Run the script with real pip against a directory of empty wheels, without an index."""
    mirror = tmp_path / "mirror"
    mirror.mkdir()
    (tmp_path / "pyproject.toml").write_text(
        '[project]\ndependencies = ["core"]\n[project.optional-dependencies]\n'
        'k8s = []\ndicom = []\nreadstat = []\ntext = []\ntorch = ["torch>=2.6"]\nplot = ["plots"]\n'
    )
    (tmp_path / "constraints.txt").write_text("core==1\ntorch==2.13.0\n")
    (tmp_path / "requirements.txt").write_text("app\n")

    def run(image, torch_versions):
        others = ["core-1", "core-2", "plots-1", "app-1", "pip-25", "setuptools-80"]
        for stem in (*others, *(f"torch-{version}" for version in torch_versions)):
            name, version = stem.split("-")
            with zipfile.ZipFile(mirror / f"{stem}-py3-none-any.whl", "w") as wheel:
                wheel.writestr(
                    f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
                )
                wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\n")
        env = {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(mirror)}
        command = [sys.executable, wheels.__file__, image, tmp_path, "--extras", "plot"]
        result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        return result, {path.name.removesuffix("-py3-none-any.whl") for path in tmp_path.glob("images/wheels/*.whl")}

    return run


@pytest.mark.parametrize(
    ("image", "torch"), [("site-torch", "2.13.0+cpu"), ("site-cuda", "2.13.0"), ("site-cuda12", "2.13.0+cu126")]
)
@pytest.mark.extended
def test_an_image_gets_its_own_build_of_pytorch_the_extras_and_the_requirements(collect, image, torch):
    result, collected = collect(image, ["2.13.0", "2.13.0+cpu", "2.13.0+cu126", "2.14.0"])
    assert result.returncode == 0, result.stderr
    assert collected == {"core-1", "plots-1", "app-1", f"torch-{torch}"}


def test_a_cuda_image_is_not_built_with_the_cpu_build_of_pytorch(collect):
    result, collected = collect("site-cuda", ["2.13.0+cpu"])
    assert result.returncode == 1
    assert "images: error: pip could not collect the wheels" in result.stderr
    assert collected == set()
