"""Selects wheels with uv (0.12, which Flower installs). pip would evaluate markers for this computer, not the image.

Each distribution of the image is constrained to a placeholder: a wheel with only a name and a version. uv therefore
neither fetches nor replaces it, and a requirement that contradicts it fails. A placeholder has no extras. If one is
requested, as in ``fsspec[http]``, the resolution is repeated with the index's metadata of that same version.
"""

from __future__ import annotations

import dataclasses
import importlib.metadata
import re
import subprocess
import sys
import tempfile
import urllib.parse
import zipfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from packaging.utils import parse_wheel_filename
from packaging.version import Version

from fl.commands.wheels.image import GLIBC_MINOR, Image
from fl.config.toml import read_toml
from fl.errors import ConfigError, ProcessError
from fl.flower.apps.environment import UNNEEDED_EXTRAS
from fl.system.processes import supervision

TORCH_EXTENSIONS = ("torchvision", "torchaudio")
"""Each build of PyTorch has its own builds of these, and others fail on import."""

_MISSING_EXTRA = re.compile(r"The package `([\w.-]+) @ [^`]+` does not have an extra named")
_NO_SOLUTION = "No solution found when resolving dependencies"


@dataclasses.dataclass(frozen=True, slots=True)
class RemoteWheel:
    """A selected wheel. ``sha256`` is empty if its index states none."""

    file_name: str
    url: str
    sha256: str


def resolve(requirements: Sequence[str], image: Image, index_options: Sequence[str]) -> list[RemoteWheel]:
    """Return the wheels that the image lacks for these requirements.

    Raises:
        ConfigError: If a requirement conflicts with the image or with another, or has no wheel.
        ProcessError: If uv fails for another reason, such as an unreachable index.
    """
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        (scratch / "requirements.in").write_text("\n".join(requirements), encoding="utf-8")
        with_extras: set[str] = set()
        while True:
            _write_constraints(scratch, image, with_extras)
            messages = _run_uv(scratch, image, index_options)
            requested = set(_MISSING_EXTRA.findall(messages)) - {"fedfleet"}
            if requested <= with_extras:
                break
            with_extras |= requested
        lock = read_toml(scratch / "pylock.toml")
        missing = [package for package in lock.get("packages", ()) if package["name"] not in image.versions]
        for package in missing:
            _check_torch_build(package, image)
        return [_preferred_wheel(package, image, scratch) for package in missing]


def _write_constraints(scratch: Path, image: Image, with_extras: Collection[str]) -> None:
    lines = []
    for name, version in image.versions.items():
        if name in with_extras:
            lines.append(f"{name}=={version}")
        else:
            lines.append(f"{name} @ {_write_placeholder(scratch, name, version).as_uri()}")
    (scratch / "constraints.txt").write_text("\n".join(lines), encoding="utf-8")


def _write_placeholder(directory: Path, name: str, version: str) -> Path:
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    fields += [f"Provides-Extra: {extra}" for extra in UNNEEDED_EXTRAS.get(name, ())]
    if name == "fedfleet":  # no index has it, so its extras come from this installation
        fields += [f"Requires-Dist: {entry}" for entry in importlib.metadata.requires(name) or () if "extra" in entry]
    stem = f"{name.replace('-', '_')}-{version}"
    path = directory / f"{stem}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{stem}.dist-info/METADATA", "\n".join(fields) + "\n")
        archive.writestr(f"{stem}.dist-info/RECORD", "")
    return path


def _run_uv(scratch: Path, image: Image, index_options: Sequence[str]) -> str:
    """Write ``pylock.toml``, and return uv's messages as one line."""
    command = supervision.python("uv", "pip", "compile", "requirements.in", "--constraints=constraints.txt")
    command += ["--output-file=pylock.toml", "--only-binary=:all:", "--no-cache", "--color=never", *index_options]
    command += [f"--python={sys.executable}", "--no-python-downloads", f"--python-version={image.python}"]
    command.append(f"--python-platform={image.architecture}-manylinux_2_{GLIBC_MINOR}")
    (scratch / "pylock.toml").unlink(missing_ok=True)
    # In the user's directory, uv would apply the overrides in their pyproject.toml, which sites ignore.
    done = subprocess.run(command, cwd=scratch, capture_output=True, encoding="utf-8", errors="replace", check=False)
    messages = " ".join(done.stderr.split())
    if _NO_SOLUTION in messages:
        raise _unsatisfiable(messages.partition(_NO_SOLUTION)[2], image)
    if done.returncode:
        raise ProcessError(
            f"uv cannot resolve the requirements: {messages.removeprefix('error: ')}",
            hint="name your package mirror in UV_DEFAULT_INDEX, or use --no-index with --find-links",
        )
    return messages


def _unsatisfiable(explanation: str, image: Image) -> ConfigError:
    cause = re.sub(r"^\W*(cause: )?", "", explanation).partition(" hint: ")[0].rstrip(".")
    compared = set(re.findall(r"([\w.-]+)(?:\[[^]]*\]|\{[^}]*\})*[<>=!~]", cause))
    installed = [f"{name} {version}" for name, version in image.versions.items() if name in compared]
    if installed:
        return ConfigError(
            f"the requirements conflict with the image's {', '.join(installed)}: {cause}",
            hint="a site never replaces its packages; relax the requirement, or build a task image for this code",
        )
    return ConfigError(
        f"no wheels for {image.platform} meet the requirements: {cause}",
        hint="check the names and versions; build a missing wheel with pip wheel, and supply it with --find-links",
    )


def _check_torch_build(package: Mapping[str, Any], image: Image) -> None:
    if package["name"] not in TORCH_EXTENSIONS or "torch" not in image.versions:
        return
    torch = Version(image.versions["torch"])
    is_official_build = re.fullmatch(r"cpu|cu\d+", torch.local or "")
    if is_official_build and Version(package["version"]).local != torch.local:
        raise ConfigError(
            f"{package['name']} {package['version']} is not built for the image's torch {torch}",
            hint=f"set UV_TORCH_BACKEND={torch.local} to take it from PyTorch's index",
        )


def _preferred_wheel(package: Mapping[str, Any], image: Image, scratch: Path) -> RemoteWheel:
    by_tag = {}
    for entry in package.get("wheels", ()):
        url = entry.get("url") or (scratch / entry["path"]).resolve().as_uri()
        url_path = urllib.parse.unquote(urllib.parse.urlsplit(url).path)
        file_name = Path(entry.get("name") or url_path).name
        for tag in parse_wheel_filename(file_name)[3]:
            by_tag[tag] = RemoteWheel(file_name, url, entry.get("hashes", {}).get("sha256", ""))
    for tag in image.wheel_tags():
        if tag in by_tag:
            return by_tag[tag]
    raise ConfigError(f"{package['name']} has no wheel for {image.platform}", hint="supply one with --find-links")
