"""The Python, platform and installed distributions of a task image."""

from __future__ import annotations

import dataclasses
import importlib.metadata
import json
import re
from collections.abc import Mapping
from pathlib import Path

from packaging import tags
from packaging.utils import canonicalize_name
from packaging.version import Version

from fl.errors import ConfigError, StorageError
from fl.system.installation import resources

GLIBC_MINOR = 36
"""Debian 12, the default base in the Containerfile, has glibc 2.36."""

ARCHITECTURES = {"x86_64": "x86_64", "amd64": "x86_64", "aarch64": "aarch64", "arm64": "aarch64"}

SETUPTOOLS = "84.2.1"
"""constraints.txt does not pin setuptools, so an image has this version or a later one."""

# A test compares these names with the requirements in images/wheels.py. CUDA's own libraries are omitted.
_SITE = """
aiohappyeyeballs aiohttp aiohttp-retry aiosignal alembic annotated-doc annotated-types anyio attrs blake3 certifi cffi
charset-normalizer click cronsim cryptography durationpy fastapi fedfleet flwr frozenlist greenlet grpcio
grpcio-health-checking h11 httpcore httptools httpx idna iterators jinja2 joserfc kubernetes mako markdown-it-py
markupsafe mdurl multidict numpy oauthlib packaging pathspec prometheus-client prompt-toolkit propcache protobuf psutil
pycparser pycryptodome pydantic pydantic-core pygments python-dateutil python-dotenv python-multipart pyyaml requests
requests-oauthlib rich safetensors shellingham six sniffio sqlalchemy starlette tomli tomli-w typer typing-extensions
typing-inspection tzdata urllib3 uv uvicorn uvloop watchfiles wcwidth websocket-client websockets yarl
"""
_TORCH = """
cloudpickle filelock fsspec joblib mpmath narwhals networkx nvidia-ml-py pillow pyarrow pydicom pyreadstat
python-calamine scikit-learn scipy setuptools sympy threadpoolctl torch
"""
_TEXT = "accelerate hf-xet huggingface-hub peft regex tokenizers tqdm transformers"

IMAGES = {
    "site": (_SITE, ""),
    "site-torch": (_SITE + _TORCH, "+cpu"),
    "site-cuda": (_SITE + _TORCH + _TEXT, ""),
    "site-cuda12": (_SITE + _TORCH + _TEXT, "+cu126"),
}
"""The distributions of each image, and the local version of its PyTorch."""


@dataclasses.dataclass(frozen=True, slots=True)
class Image:
    """The environment for which wheels are collected."""

    versions: Mapping[str, str]
    """The installed distributions, by normalised name."""
    python: str
    architecture: str

    @classmethod
    def of(cls, name: str, python: str, architecture: str) -> Image:
        """Return one of ``IMAGES``, or the image whose packages a JSON file lists.

        Raises:
            ConfigError: If an argument or the file is invalid.
        """
        if not re.fullmatch(r"3\.(1[1-9]|[2-9][0-9])(\.[0-9]+)?", python):
            raise ConfigError(f"--python is {python!r}", hint="give a version from 3.11 on, such as 3.12")
        if architecture not in ARCHITECTURES:
            raise ConfigError(f"--arch is {architecture!r}", hint=f"choose one of {', '.join(ARCHITECTURES)}")
        versions = _pinned_versions(name) if name in IMAGES else _listed_versions(Path(name))
        return cls(versions, python, ARCHITECTURES[architecture])

    @property
    def platform(self) -> str:
        """The Python and the platform, for messages."""
        return f"Python {self.python} on Linux {self.architecture}"

    def wheel_tags(self) -> list[tags.Tag]:
        """Return the supported tags, the preferred first."""
        major, minor = Version(self.python).release[:2]
        interpreter = f"cp{major}{minor}"
        systems = [f"manylinux_2_{glibc}" for glibc in range(GLIBC_MINOR, 4, -1)]
        systems += ["manylinux2014", "manylinux2010", "manylinux1", "linux"]
        platforms = [f"{system}_{self.architecture}" for system in systems]
        compiled = tags.cpython_tags((major, minor), [interpreter], platforms)
        return [*compiled, *tags.compatible_tags((major, minor), interpreter, platforms)]


def _pinned_versions(image: str) -> dict[str, str]:
    names, torch_build = IMAGES[image]
    pins = {"fedfleet": importlib.metadata.version("fedfleet"), "setuptools": SETUPTOOLS}
    for name, version in re.findall(r"^([\w.-]+)==(\S+)$", _read_constraints(), re.MULTILINE):
        pins[canonicalize_name(name)] = version
    pins["torch"] += torch_build
    return {name: pins[name] for name in names.split()}


def _read_constraints() -> str:
    try:
        return resources.folder("helm").with_name("constraints.txt").read_text(encoding="utf-8")
    except (StorageError, OSError) as err:
        raise StorageError(
            "this installation of fedfleet does not include the images' versions",
            hint="pass the image's /opt/fedfleet/packages.json as --image",
        ) from err


def _listed_versions(path: Path) -> dict[str, str]:
    hint = f"give {', '.join(IMAGES)}, or a file with the output of pip list --format json"
    try:
        entries = json.loads(path.read_bytes())
        return {canonicalize_name(entry["name"], validate=True): str(Version(entry["version"])) for entry in entries}
    except OSError as err:
        raise ConfigError(f"--image {path} is no known image or readable file: {err.strerror}", hint=hint) from err
    except (ValueError, LookupError, TypeError, RecursionError) as err:
        raise ConfigError(f"--image {path} is not a JSON list of valid names and versions", hint=hint) from err
