"""Images of this source, in the cluster: ``python -m tests.support.cluster.built NAME…`` makes them.

``images/build.sh`` takes minutes, so it runs only when recipe or dependencies have changed. The sources as they are now
go over its image as one more layer, which takes seconds.
"""

import compileall
import fcntl
import functools
import hashlib
import io
import json
import os
import py_compile
import re
import shutil
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

from images import wheels
from tests.support import old_release
from tests.support.cluster.kube import CACHE, ROOT, script

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
VERSION = PROJECT["version"]
BUILT = CACHE / "images"
RECIPES = BUILT / "tested"
TESTED = Path(os.environ.get("FEDFLEET_TESTED_IMAGES", BUILT / "tested"))
"""Each suite has its own directory, so that making its images does not change the digests of a running suite."""
PACKAGES = ("fl", "server", "edge", "simulations")
INSTALLED = f"opt/fedfleet/lib/python3.{sys.version_info.minor}/site-packages"


def image(name):
    """An image of the cluster by its digest, as a chart names it."""
    return f"localhost/fl-{name}@{(TESTED / f'{name}.digest').read_text()}"


def load_images(*names):
    """Make images, and put them into the cluster."""
    for name in names if not os.environ.get("FEDFLEET_KEEP_IMAGES") else ():
        make(name)
    script("images.sh", *(str(TESTED / f"{name}.tar") for name in names))
    return [image(name) for name in names]


def make(name):
    """An image's archive and digest, in ``TESTED``."""
    TESTED.mkdir(parents=True, exist_ok=True)
    RECIPES.mkdir(parents=True, exist_ok=True)
    noted = RECIPES / f"{name}.recipe"
    with (BUILT / "build.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not noted.exists() or noted.read_text() != recipe(name):
            script("images/build.sh", name, BASE="own")
            noted.write_text(recipe(name))
        (TESTED / f"{name}.digest").write_text(_add_layer(BUILT / f"{name}.tar", _sources(), TESTED / f"{name}.tar"))


def recipe(name):
    """Return a digest of a built image's inputs, excluding our sources and the packages that it does not contain."""
    installed = {
        _normalised(part["name"]) for part in json.loads((BUILT / f"{name}.sbom.json").read_text())["components"]
    }
    pins = [pin for pin in (ROOT / "constraints.txt").read_text().splitlines() if _normalised(pin) in installed]
    required = wheels.select_requirements(PROJECT, name, wheels.select_extras(PROJECT, name, ""))
    files = [ROOT / "Containerfile", ROOT / ".dockerignore"]
    files += sorted(path for path in (ROOT / "images").iterdir() if path.is_file())
    inputs = [VERSION, PROJECT["scripts"], required, pins, *(file.read_text() for file in files)]
    return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()


def _normalised(requirement):
    return re.sub(r"[-_.]+", "-", requirement.partition("==")[0]).lower()


def with_sources(name, root, target):
    """Write the archive of an image that ``make`` has built, with another directory's packages. Returns its digest."""
    return _add_layer(BUILT / f"{name}.tar", _sources(root), target)


def load_released(name, folder, index=0):
    """Put an image with the previous release's packages into a cluster, and return its name."""
    if not (folder / "released").exists():
        old_release.install(folder / "released")
    archive = folder / f"released-{name}.tar"
    digest = with_sources(name, next(folder.glob("released/lib/*/site-packages")), archive)
    script("images.sh", str(archive), FEDFLEET_CLUSTER_INDEX=str(index))
    archive.unlink()
    return f"localhost/fl-{archive.stem}@{digest}"


@functools.cache
def _sources(root=ROOT):
    """A layer that replaces our packages."""
    layer = io.BytesIO()
    with tempfile.TemporaryDirectory() as folder, tarfile.open(fileobj=layer, mode="w") as tar:
        for package in PACKAGES:
            copy, there = Path(folder, package), f"{INSTALLED}/{package}"
            shutil.copytree(root / package, copy, ignore=shutil.ignore_patterns("__pycache__"))
            unchecked = py_compile.PycInvalidationMode.UNCHECKED_HASH
            assert compileall.compile_dir(copy, ddir=f"/{there}", quiet=1, invalidation_mode=unchecked)
            (copy / ".wh..wh..opq").touch()  # hides what lower layers have in this folder
            tar.add(copy, there, filter=_readable)
        for metadata in root.glob("fedfleet-*.dist-info"):  # a release has its own version and entry points
            tar.addfile(tarfile.TarInfo(f"{INSTALLED}/.wh.fedfleet-{VERSION}.dist-info"))
            tar.add(metadata, f"{INSTALLED}/{metadata.name}", filter=_readable)
    return layer.getvalue()


def _readable(member):
    return member.replace(mtime=0, mode=0o755, deep=False)


def _add_layer(source, layer, target):
    """Write an OCI archive with one more layer. Returns its digest."""
    with tarfile.open(source) as old, tarfile.open(target, "w") as new:

        def path(described):
            return f"blobs/{described['digest'].replace(':', '/')}"

        def add(data, name=""):
            described = {"digest": f"sha256:{hashlib.sha256(data).hexdigest()}", "size": len(data)}
            member = tarfile.TarInfo(name or path(described))
            member.size = len(data)
            new.addfile(member, io.BytesIO(data))
            return described

        index = json.load(old.extractfile("index.json"))
        (entry,) = index["manifests"]
        manifest = json.load(old.extractfile(path(entry)))
        config = json.load(old.extractfile(path(manifest["config"])))
        for name in ("oci-layout", *map(path, manifest["layers"])):
            new.addfile(old.getmember(name), old.extractfile(name))
        added = add(layer)
        config["rootfs"]["diff_ids"].append(added["digest"])
        config["history"].append({"created_by": "the sources under test"})
        manifest["layers"].append({"mediaType": "application/vnd.oci.image.layer.v1.tar", **added})
        manifest["config"] |= add(json.dumps(config).encode())
        entry |= add(json.dumps(manifest).encode())
        add(json.dumps(index).encode(), "index.json")
    return entry["digest"]


if __name__ == "__main__":
    for wanted in sys.argv[1:]:
        make(wanted)
