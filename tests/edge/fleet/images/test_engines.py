"""Real buildah and Podman build a BusyBox image, and push it to a real registry."""

import concurrent.futures
import gzip
import hashlib
import os
import shutil
import tempfile
from pathlib import Path

import httpx
import pytest

from edge.fleet import bundle, images
from edge.fleet.images import environments, recipe
from edge.fleet.manifest import BLOBS
from fl.system.network.ports import free_port
from tests.support.cluster import registry
from tests.support.fleet import made

PROGRAMS = ("buildah", "podman", "runc", "docker-registry", "busybox")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)), reason=f"needs root and {PROGRAMS}"),
]

CONTAINERFILE = """
FROM scratch
COPY --chmod=755 images/busybox /bin/sh
COPY images/step.sh /
RUN --mount=type=secret,id=pip.conf /bin/sh /step.sh
"""


@pytest.fixture(autouse=True, params=["buildah", "podman"])
def engine(request, checkout, tmp_path, monkeypatch):
    (checkout / "Containerfile").write_text(CONTAINERFILE)
    shutil.copy(shutil.which("busybox"), checkout / "images")
    monkeypatch.setenv("FEDFLEET_ENGINE", request.param)
    monkeypatch.setenv("PIP_INDEX_URL", "https://ada:hunter2@mirror.test/simple")
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # Podman limits the length of runroot
        settings = tmp_path / "storage.conf"
        settings.write_text(f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/podman"\nrunroot = "{short}"\n')
        monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(settings))
        yield request.param


def test_a_build_sees_the_mirror_and_proxy_and_the_image_keeps_no_password(images, checkout, tmp_path, monkeypatch):
    (checkout / "images/step.sh").write_text(
        "set -e; grep -q 'ada:.*@mirror' /run/secrets/pip.conf; echo ${https_proxy#*@} /run/pip/0/* >/seen"
    )
    Path("wheels").mkdir()
    Path("wheels/app.whl").touch()
    with monkeypatch.context() as patch:
        patch.setenv("PIP_FIND_LINKS", "wheels")
        patch.setenv("https_proxy", "http://ada:hunter2@proxy.test")
        built = images("site")["site"]
    bundle.build(made.bundle_source(tmp_path / "source", images=[built]), tmp_path / "bundle")
    blobs = [path.read_bytes() for path in (tmp_path / "bundle" / BLOBS).iterdir()]
    content = b"".join(gzip.decompress(blob) if blob.startswith(b"\x1f\x8b") else blob for blob in blobs)
    assert b"proxy.test /run/pip/0/app.whl" in content
    assert b"hunter2" not in content

    with registry.serve(port=free_port()) as server:
        for name, value in server.env.items():
            monkeypatch.setenv(name, value)
        pushed = images(f"site --push {server.address}/fl")["site"]
        url = f"http://{server.address}/v2/fl/fl-site/manifests/{pushed['tag']}"
        manifest = httpx.get(url, headers={"Accept": "application/vnd.oci.image.manifest.v1+json"})
    assert pushed["digest"] == f"sha256:{hashlib.sha256(manifest.content).hexdigest()}"
    assert "STEP" not in Path("cache/images/built/site.log").read_text()


def test_an_environment_is_copied_to_its_own_path_and_must_run_there(images, refused, checkout, tmp_path, monkeypatch):
    (checkout / "images/step.sh").write_text("true")
    (checkout / "Containerfile").write_text(CONTAINERFILE + "COPY --chmod=755 images/busybox /bin/chmod\n")
    monkeypatch.setattr(environments, "REPLACED", ())
    with tempfile.TemporaryDirectory(dir="/var/tmp") as private:  # a build mounts over /dev/shm
        python = Path(private, "old/bin/python")
        python.parent.mkdir(parents=True)
        option = f"site --environment my-old={private}/old"
        python.write_text("#!/bin/sh\nexit 1\n")
        python.chmod(0o755)
        assert f"{python} is older than 3.8, or does not run" in refused(option, 1)
        python.write_text("#!/bin/sh\nexit 0 # the repaired one\n")
        built = images(option)["site"]
    bundle.build(made.bundle_source(tmp_path / "source", images=[built]), tmp_path / "bundle")
    blobs = [path.read_bytes() for path in (tmp_path / "bundle" / BLOBS).iterdir()]
    content = b"".join(gzip.decompress(blob) if blob.startswith(b"\x1f\x8b") else blob for blob in blobs)
    assert b"the repaired one" in content
    assert f"FEDFLEET_ENVIRONMENT_MY_OLD={python}".encode() in content


def test_two_commands_at_once_build_and_export_only_once(checkout):
    (checkout / "images/step.sh").write_text("true")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda _: images.build("site", architecture=recipe.native_architecture()), range(2))
    assert first == second
    assert not Path("cache/images/built/site.log").exists()  # the later one ran no step


@pytest.mark.parametrize("prefix", ["ERROR:", ""])
def test_a_failed_build_names_the_steps_error_without_the_password(prefix, refused, engine, checkout):
    (checkout / "images/step.sh").write_text(f"echo {prefix} $(grep index-url /run/secrets/pip.conf); exit 1")
    assert f"{engine} could not build site: index-url = https://****@mirror.test/simple" in refused("site", 1)
    assert "hunter2" not in Path("cache/images/built/site.log").read_text()
    assert {path.name for path in Path("cache/images/built").iterdir()} == {"lock", "site.log"}
