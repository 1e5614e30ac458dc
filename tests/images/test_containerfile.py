"""The Containerfile and its ignore file agree with the packages of each image, with PyTorch and with the fleet."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from edge.fleet.images import recipe
from edge.status.selftest import MIN_DRIVERS
from images.wheels import IMAGES

ROOT = Path(__file__).parents[2]
CONTAINERFILE = (ROOT / "Containerfile").read_text().replace("\\\n", " ")
CUDA_IMAGES = ("site-cuda", "site-cuda12")


def labels(image):
    (stage,) = re.findall(rf"^FROM \S+ AS metadata-{image}\n(.*?)^FROM", CONTAINERFILE, re.MULTILINE | re.DOTALL)
    pairs = (pair for line in re.findall(r"^LABEL (.*)", stage, re.MULTILINE) for pair in shlex.split(line))
    return dict(pair.removeprefix("dev.fedfleet.").split("=") for pair in pairs)


def test_the_containerfile_the_builder_and_the_reference_list_the_same_images():
    page = (ROOT / "docs/reference/images.md").read_text()
    documented = re.findall(r"^\| `((?:server|serving|site)[\w-]*)` \|", page, re.M)
    assert re.findall(r" AS metadata-(\S+)", CONTAINERFILE) == list(IMAGES)
    assert list(recipe.NAMES) == list(IMAGES)
    assert set(documented) == set(IMAGES)


def test_the_builder_and_the_containerfile_have_the_same_arguments_and_defaults():
    arguments = recipe.Recipe(name="site", architecture="amd64", base=recipe.DEFAULT_BASE).arguments()
    arguments["REQUIREMENTS"] = "images/requirements.txt"
    assert set(re.findall(r'^ARG (\w+)="?([^"\n]*)', CONTAINERFILE, re.MULTILINE)) == arguments.items()


def test_the_script_needs_only_the_standard_library():
    env = {"ARCH": "amd64", "EPOCH": "0"}
    command = [sys.executable, "-S", "-m", "images.build", "gpu"]
    result = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "there is no image 'gpu'" in result.stderr


def test_a_new_version_keeps_the_layer_of_the_dependencies_and_a_new_requirement_does_not(tmp_path):
    shutil.copytree(ROOT / "images", tmp_path, dirs_exist_ok=True)
    shutil.copy(ROOT / "constraints.txt", tmp_path)
    project = (ROOT / "pyproject.toml").read_text()

    def checksum(text):
        (tmp_path / "pyproject.toml").write_text(text)
        subprocess.run([sys.executable, "inputs.py", ".", "checksum"], cwd=tmp_path, check=True)
        return (tmp_path / "checksum").read_text()

    first = checksum(project)
    reduced = tomllib.loads((tmp_path / "pyproject.toml").read_text())
    assert reduced["project"]["dependencies"] == tomllib.loads(project)["project"]["dependencies"]
    assert checksum(project.replace('\nversion = "', '\nversion = "1')) == first
    assert checksum(project.replace("numpy>=", "numpy>")) != first
    (tmp_path / "requirements.txt").write_text("monai\n")
    assert checksum(project) != first


@pytest.mark.parametrize("image", CUDA_IMAGES)
def test_the_labels_state_the_compute_capabilities_that_the_pinned_pytorch_is_compiled_for(image):
    torch = pytest.importorskip("torch")
    if f"torch=={torch.__version__.partition('+')[0]}\n" not in (ROOT / "constraints.txt").read_text():
        pytest.skip("the installed PyTorch is not the version in constraints.txt")
    found = labels(image)
    compiled = torch.cuda.PYTORCH_RELEASES_CODE_CC[found["cuda"]]["x86_64"]
    assert found["min-compute-capability"] == str(min(compiled) / 10)
    assert found.get("max-compute-capability") in (None, str(max(compiled) / 10))


@pytest.mark.parametrize("image", CUDA_IMAGES)
def test_the_labels_state_the_driver_that_the_selftest_requires(image):
    found = labels(image)
    assert int(found["min-driver"]) == MIN_DRIVERS[int(found["cuda"].partition(".")[0])]


def test_the_environment_of_every_image_keeps_pytorch_from_compiling_its_own_operators(monkeypatch):
    native = pytest.importorskip("torch._native.common_utils")
    is_jit_disabled = native.check_native_jit_disabled.__wrapped__  # without its cache
    final_stage = CONTAINERFILE.rpartition("\nFROM ")[2]
    (variables,) = re.findall(r"^ENV (.*)", final_stage, re.MULTILINE)
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", {})
        assert not is_jit_disabled()
        os.environ.update(pair.split("=", 1) for pair in shlex.split(variables))
        assert is_jit_disabled()


def test_the_cuda_12_image_installs_the_build_of_pytorch_that_its_label_states():
    assert IMAGES["site-cuda12"].torch_build == "cu" + labels("site-cuda12")["cuda"].replace(".", "")


@pytest.mark.skipif(not shutil.which("buildah") or os.geteuid() != 0, reason="needs buildah and root")
def test_the_build_context_contains_the_sources_and_no_secrets_or_state(tmp_path):
    copied = [
        word for line in re.findall(r"^COPY (?!--from|\$)(.*) \S+$", CONTAINERFILE, re.M) for word in line.split()
    ]
    needed = {f"{name}/module.py" if (ROOT / name).is_dir() else name for name in copied}
    needed |= {"images/requirements.txt", "app-requirements.txt"}
    private = {".env", ".git/config", ".fedfleet/ca.key", ".venv/requirements.txt", "berlin.token", "data/patients.csv"}
    private |= {"edge/.fedfleet/site.toml", "server/tls.key", "server/tls.pem", "fl/.env", "fl/__pycache__/cli.pyc"}
    context, output = tmp_path / "context", tmp_path / "output"
    for name in needed | private:
        (context / name).parent.mkdir(parents=True, exist_ok=True)
        (context / name).write_text(name)
    shutil.copy(ROOT / ".dockerignore", context)
    (context / "Containerfile").write_text("FROM scratch\nCOPY . /\n")
    storage = ["--root", tmp_path / "root", "--runroot", tmp_path / "run", "--storage-driver", "vfs"]
    subprocess.run(["buildah", *storage, "build", "--quiet", "--isolation=chroot", "-o", output, context], check=True)
    assert {str(path.relative_to(output)) for path in output.rglob("*") if path.is_file()} == needed
