"""Collect the wheels of an image's dependencies: ``python wheels.py IMAGE CONTEXT [--extras A,B] [--machine aarch64]``.

CONTEXT contains pyproject.toml, constraints.txt and requirements.txt. The wheels are written to CONTEXT/images/wheels.
The Containerfile runs this script with the base image's Python, so the wheels match its version and architecture.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

TORCH_INDEX = "https://download.pytorch.org/whl"
INCLUDED_EXTRAS = re.compile(r"^fedfleet\[(.+)\]$", re.MULTILINE)


class Image(NamedTuple):
    """The Python packages of an image."""

    extras: str
    """Extras of pyproject.toml, separated by commas."""
    torch_build: str = "cpu"
    """The local version of PyTorch's wheel, if an extra needs it. Empty for the default build, which uses CUDA 13.0."""
    only: tuple[str, ...] = ()
    """If not empty, the image has these packages instead of all of fedfleet's dependencies."""


# httptools and uvloop are optional for uvicorn, which needs less CPU with them.
MODEL_SERVER = "httptools numpy onnxruntime pillow prometheus-client starlette tokenizers uvicorn uvloop"

IMAGES = {
    "server": Image("postgres,otel"),
    "site": Image("k8s"),
    "site-torch": Image("k8s,torch,dicom,readstat"),
    "site-cuda": Image("k8s,torch,dicom,readstat,text", torch_build=""),
    "site-cuda12": Image("k8s,torch,dicom,readstat,text", torch_build="cu126"),
    "site-jetson": Image("k8s,dicom"),  # PyTorch comes from the base image
    "serving": Image("", only=tuple(MODEL_SERVER.split())),
}


def select_extras(project: dict[str, Any], image: str, additional: str) -> list[str]:
    """Return the image's extras and the additional ones. Exit for an unknown extra, about which pip only warns."""
    if image not in IMAGES:
        sys.exit(f"images: error: there is no image {image!r}; choose one of {', '.join(IMAGES)}")
    known = [name for name in project["optional-dependencies"] if name != "dev"]
    extras = f"{IMAGES[image].extras},{additional}".replace(",", " ").split()
    for extra in extras:
        if extra not in known:
            sys.exit(f"images: error: EXTRAS contains the unknown extra {extra!r}; choose from {', '.join(known)}")
        # An extra can include others. The loop visits the appended ones too.
        for included in INCLUDED_EXTRAS.findall("\n".join(project["optional-dependencies"][extra])):
            extras += [name for name in included.split(",") if name not in extras]
    if image == "site-jetson" and needs_torch(extras):
        sys.exit("images: error: the extras torch and text would replace Jetson's PyTorch; remove them from EXTRAS")
    return extras


def select_requirements(project: dict[str, Any], image: str, extras: list[str]) -> list[str]:
    """Return the image's requirements, with the version bounds of pyproject.toml."""
    optional = project["optional-dependencies"]
    required: list[str] = project["dependencies"]
    if only := IMAGES[image].only:
        bounded = {re.split(r"[^\w.-]", one)[0]: one for one in (*required, *optional["serving"])}
        required = [bounded.get(name, name) for name in only]
    # pip would look for `fedfleet[...]` in the package index. select_extras has already expanded it.
    return [*required, *(one for name in extras for one in optional[name] if not INCLUDED_EXTRAS.match(one))]


def needs_torch(extras: list[str]) -> bool:
    """Return whether one of the extras installs PyTorch."""
    return not {"torch", "text"}.isdisjoint(extras)


def pin_torch(constraints: str, build: str) -> str:
    """Return the pinned version of PyTorch with the local version of a build, for example ``2.13.0+cpu``."""
    (version,) = re.findall(r"^torch==(\S+)$", constraints, re.MULTILINE)
    return f"{version}+{build}" if build else version


def pip(command: str, *arguments: str | Path) -> None:
    """Run pip, and exit if it fails."""
    line = [sys.executable, "-m", "pip", command, "--disable-pip-version-check", *arguments]
    if subprocess.run(line, check=False).returncode:
        sys.exit("images: error: pip could not collect the wheels; its message is above")


def is_torch_available(version: str) -> bool:
    """Return whether the indexes in pip's configuration offer this build of PyTorch, as a mirror might."""
    line = [sys.executable, "-m", "pip", "index", "versions", "torch"]
    return version in subprocess.run(line, capture_output=True, text=True, check=False).stdout.replace(",", " ").split()


def collect(image: str, context: Path, additional: str, machine: str) -> None:
    """Download or build the wheels."""
    project = tomllib.loads((context / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = select_extras(project, image, additional)
    build = IMAGES[image].torch_build
    torch = pin_torch((context / "constraints.txt").read_text(encoding="utf-8"), build)
    wheels = context / "images/wheels"
    with tempfile.TemporaryDirectory() as scratch:
        # Unlike ==, the operator === distinguishes builds, so no image gets a PyTorch that contradicts its labels.
        torch_constraint = Path(scratch, "torch.txt")
        torch_constraint.write_text(f"torch==={torch}\n", encoding="utf-8")
        wanted: list[str | Path] = [*select_requirements(project, image, extras)]
        wanted += ["-r", context / "requirements.txt", "-c", context / "constraints.txt", "-c", torch_constraint]
        if build and needs_torch(extras) and (machine or not is_torch_available(torch)):
            wanted += ["--extra-index-url", f"{TORCH_INDEX}/{build}"]
        pip("wheel", "--wheel-dir", wheels, *wanted)
        if machine:
            # pip cannot build for another architecture, so only the pure Python wheels of the first step are reused.
            native = shutil.move(wheels, scratch)
            releases = [*(f"_2_{minor}" for minor in range(36, 16, -1)), "2014"]  # Debian 12's glibc, and older ones
            platforms = [f"--platform=manylinux{release}_{machine}" for release in releases]
            pip("download", "--only-binary=:all:", *platforms, "--find-links", native, "--dest", wheels, *wanted)
    # These two build and install fedfleet, and are not installed themselves.
    pip("wheel", "--wheel-dir", wheels / "tools", "pip", "setuptools>=77")


def main() -> None:
    """Parse the command line and collect the wheels."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image")
    parser.add_argument("context", type=Path)
    parser.add_argument("--extras", default="")
    parser.add_argument("--machine", default="", help="another architecture: x86_64 or aarch64")
    args = parser.parse_args()
    collect(args.image, args.context, args.extras, args.machine)


if __name__ == "__main__":
    main()
