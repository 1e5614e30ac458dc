"""``fl fleet images`` with a double of Docker: archives, the cache, values files and refusals."""

import gzip
import hashlib
import json
import os
import sys
import tarfile
from pathlib import Path

import pytest
import yaml

from edge.fleet import bundle, images
from edge.fleet.images import chart_values, engines, environments, recipe
from edge.fleet.manifest import BLOBS
from fl import __version__
from tests.support.fleet import made
from tests.support.releasing import artifacts, checks

NATIVE = recipe.native_architecture()
(FOREIGN,) = recipe.MACHINES.keys() - {NATIVE}


@pytest.fixture(autouse=True)
def docker(tmp_path, monkeypatch):
    state = tmp_path / "docker"
    state.mkdir()
    double = Path(made.__file__).with_name("docker_double.py")
    (state / "docker").write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS "{double}" "$@"\n')
    (state / "docker").chmod(0o755)
    (state / "calls").touch()
    monkeypatch.setenv("PATH", str(state))
    monkeypatch.setenv("DOCKER_DOUBLE", str(state))
    monkeypatch.setenv("DOCKER_STORE", "classic")
    monkeypatch.setenv("DOCKER_PLATFORMS", f"linux/{NATIVE}")
    return state


def calls(docker, verb):
    return [line for line in (docker / "calls").read_text().splitlines() if line.startswith(f"{verb} ")]


def values(name):
    return yaml.safe_load(Path(f"fl-{name}-images.yaml").read_text())


@pytest.mark.parametrize("store", [pytest.param("legacy", marks=pytest.mark.extended), "classic", "containerd"])
def test_a_bundle_accepts_the_archive_from_each_of_dockers_stores(store, checkout, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_STORE", store)
    (checkout / "fl/site.key").write_text("private")
    reference, archive = images.build("site", architecture=NATIVE)
    source = made.bundle_source(tmp_path / "source", images=[{"reference": reference, "archive": str(archive)}])
    (image,) = bundle.build(source, tmp_path / "bundle").images

    def blob(digest):
        return tmp_path / "bundle" / BLOBS / digest.removeprefix("sha256:")

    manifest = json.loads(blob(image.digest).read_bytes())
    config = json.loads(blob(manifest["config"]["digest"]).read_bytes())
    for layer, expected in zip(manifest["layers"], config["rootfs"]["diff_ids"], strict=True):
        content = blob(layer["digest"]).read_bytes()
        assert layer["size"] == len(content)
        assert f"sha256:{hashlib.sha256(gzip.decompress(content)).hexdigest()}" == expected
    with tarfile.open(blob(manifest["layers"][0]["digest"])) as context:
        assert [name for name in context.getnames() if name.startswith("fl/")] == ["fl/module.py"]


@pytest.mark.extended
def test_only_a_changed_input_builds_and_exports_again(images, docker, checkout, monkeypatch):
    first = images("site")
    assert images("site") == first
    images("site --push registry.test")
    assert len(calls(docker, "build")) == len(calls(docker, "save")) == 1

    monkeypatch.setenv("DOCKER_PLATFORMS", "linux/amd64, linux/arm64")
    Path("app.txt").write_text("monai\n")
    options = ("", "--extras plot", "--requirements app.txt", "--base other", f"--arch {FOREIGN}")
    archives = [Path(images(f"site {option}")["site"]["archive"]) for option in options]
    assert len(set(archives)) == len(options)

    os.utime(archives[0], (0, 0))
    (checkout / "fl/module.py").write_text("# second\n")
    assert images("site") != first
    assert [archive.exists() for archive in archives] == [False, True, True, True, True]
    images("site --refresh")
    assert "--no-cache --pull" in calls(docker, "build")[-1]


@pytest.mark.extended
def test_make_release_collects_the_archives_and_pushes_nothing(docker, tmp_path, monkeypatch):
    archives = artifacts.build("images", tmp_path / "dist")
    assert {path.name for path in archives} == {f"fl-{name}-{__version__}.tar" for name in artifacts.IMAGES}
    for path in archives:
        with tarfile.open(path) as archive:
            assert "oci-layout" in archive.getnames()
    assert calls(docker, "push") == []

    monkeypatch.setenv("FEDFLEET_BASE_IMAGE", "two words")
    with pytest.raises(checks.ReleaseError, match="'two words' is not an image reference; for example"):
        artifacts.build("images", tmp_path / "dist")


def test_a_push_writes_the_digest_and_no_password_is_an_argument(images, docker, monkeypatch):
    monkeypatch.setenv("PIP_INDEX_URL", "https://ada:hunter2@mirror.test/simple")
    monkeypatch.setenv("https_proxy", "http://ada:hunter2@proxy.test:3128")
    images("server --push registry.test:5000/fl/ --tag 7")
    digest = (docker / "pushed").read_text().split()[2]
    assert values("server") == {
        "image": {"repository": "registry.test:5000/fl/fl-server", "tag": "7", "digest": digest}
    }
    assert "hunter2" in (docker / "pip.conf").read_text()
    assert "hunter2" not in (docker / "calls").read_text()
    assert " --build-arg=https_proxy " in calls(docker, "build")[0]
    assert not list(Path("cache").rglob("pip.conf"))


@pytest.mark.extended
def test_without_names_only_the_task_images_get_the_extras(images, docker):
    pushed = images("--gpu --extras plot --push registry.test")
    assert list(pushed) == ["server", "site", "site-torch", "site-cuda"]
    assert ["EXTRAS=plot" in call for call in calls(docker, "build")] == [False, False, True, True]
    assert values("site") == {"image": pushed["site"], "tasks": {"image": pushed["site-torch"]}}
    assert values("site-cuda") == {"image": pushed["site"], "tasks": {"image": pushed["site-cuda"]}}


def test_pushing_one_image_keeps_the_other_values():
    Path("fl-site-images.yaml").write_text("image: {pullPolicy: Always}\n")
    chart_values.update(Path(), {name: {"digest": name} for name in ("site-cuda", "site", "site-torch")})
    chart_values.update(Path(), {"site": {"digest": "new"}, "serving": {"digest": "serving"}})
    shared = {"image": {"pullPolicy": "Always", "digest": "new"}, "serving": {"image": {"digest": "serving"}}}
    assert values("site") == {**shared, "tasks": {"image": {"digest": "site-torch"}}}
    assert values("site-cuda") == {**shared, "tasks": {"image": {"digest": "site-cuda"}}}


@pytest.mark.extended
def test_a_denied_push_names_the_login_and_writes_no_values(refused):
    error = refused("site --push registry.test/private", 1)
    assert "could not push site: denied" in error
    assert "docker login registry.test" in error
    assert not list(Path().glob("*.yaml"))


@pytest.mark.parametrize(("store", "problem"), [("stopped", "cannot reach its engine"), ("no-buildx", "lacks the")])
def test_a_docker_client_that_cannot_build_is_passed_over(store, problem, refused, docker, monkeypatch):
    monkeypatch.setenv("DOCKER_STORE", store)
    assert f"docker {problem}" in refused("site")
    (docker / "podman").symlink_to("/usr/bin/true")
    assert engines.find(None).name == "podman"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("site gpu", "there is no image 'gpu'"),
        ("--arch riscv", "must be amd64 or arm64"),
        (f"--arch {FOREIGN}", "qemu-user-static"),
        ("--extras dicon", "there is no extra 'dicon'"),
        ("--requirements missing.txt", "no such file: missing.txt"),
        ("--engine kaniko", "must be docker, podman or buildah"),
        ("--engine podman", "podman is not installed"),
        ("--engine docker --base own", "needs buildah"),
        ("--push acme/fl", "must be a registry's host"),
        ("--push https://registry.test", "without a scheme"),
        ("--push ada:hunter2@registry.test", "must not contain credentials"),
        ("--push registry.test --tag latest", "other than latest"),
        ("--tag 1", "need --push"),
    ],
)
def test_bad_input_is_refused_before_any_build(arguments, message, refused, docker):
    error = refused(arguments)
    assert message in error
    assert "hunter2" not in error
    assert calls(docker, "build") == []


def test_the_snap_of_docker_needs_a_cache_that_it_can_read(refused, docker, tmp_path, monkeypatch):
    (docker / "docker").rename(docker / "snap")
    (docker / "docker").symlink_to("snap")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert engines.find(None).name == "docker"
    monkeypatch.delenv("FEDFLEET_CACHE")
    assert "docker is a snap" in refused("site")


@pytest.mark.parametrize("name", ["podman", "buildah"])
@pytest.mark.parametrize("option", ["--timestamp", "--source-date-epoch"])
def test_an_engine_gets_only_one_of_the_options_that_set_the_time(name, option, docker):
    (docker / name).write_text(f"#!/bin/sh\necho --timestamp {option}\n")
    (docker / name).chmod(0o755)
    options = engines.ENGINES[name].build_options(7, {})
    assert [given for given in options if given.endswith("=7")] == [f"{option}=7"]


def test_docker_does_not_ignore_a_local_directory_of_wheels(refused, checkout, monkeypatch):
    monkeypatch.setenv("PIP_FIND_LINKS", str(checkout))
    assert "which a Docker build cannot mount" in refused("site")


def write_environment(directory, home=None):
    Path(directory, "bin").mkdir(parents=True)
    Path(directory, "bin/python").touch()
    if home:
        Path(directory, "pyvenv.cfg").write_text(f"home = {home}\nversion = 3.10.1\n")


def test_only_task_images_get_an_environment_and_only_its_change_builds_again(images, docker, tmp_path, monkeypatch):
    monkeypatch.setattr(environments, "REPLACED", ())
    write_environment("base")
    write_environment("venv", home=tmp_path / "base/bin")
    images("--environment old=venv")
    *others, task_image = calls(docker, "build")
    assert [line for line in others if "--build-context" in line] == []
    assert f"=environment-old-0={tmp_path}/venv --build-context=environment-old-1={tmp_path}/base " in task_image
    Path("venv/__pycache__").mkdir()
    Path("venv/__pycache__/module.pyc").touch()
    images("site-torch --environment old=venv")
    assert len(calls(docker, "build")) == 3
    Path("base/package.py").touch()
    images("site-torch --environment old=venv")
    assert len(calls(docker, "build")) == 4


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--environment conda", "must be NAME=DIR"),
        ("--environment Old=conda", "must be the name of an environment"),
        ("--environment old=conda/bin", "has no bin/python"),
        ("--environment old=system", "uses the Python of /usr"),
        ("--environment old=$(id)", "special character"),
        ("--environment old=mounted/conda", "has other files in a task pod"),
        ("--environment old=conda --environment old=conda", "the same name twice"),
        ("server --environment old=conda", "is for task images"),
    ],
)
def test_an_environment_that_cannot_work_in_a_pod_is_refused(arguments, cause, refused, docker, tmp_path, monkeypatch):
    monkeypatch.setattr(environments, "REPLACED", (str(tmp_path / "mounted"),))
    for directory in ("conda", "$(id)", "mounted/conda"):
        write_environment(directory)
    write_environment("system", home="/usr/bin")
    assert cause in refused(arguments)
    assert calls(docker, "build") == []
