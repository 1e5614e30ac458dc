"""The files that every program at a site needs: the system, Python environments, devices, and downloaded weights."""

from __future__ import annotations

import contextlib
import functools
import glob
import importlib.util
import json
import os
import site
import subprocess
import sys
import urllib.parse
from collections.abc import Iterable, Iterator, MutableMapping
from pathlib import Path

_SYSTEM = """
    /usr /bin /sbin /lib /lib32 /lib64 /nix/store /proc /sys /opt/rocm* /opt/cuda* /opt/nvidia /opt/intel /opt/hpcx
    /etc/ld.so.* /etc/alternatives /etc/localtime /etc/timezone /etc/passwd /etc/group /etc/nsswitch.conf /etc/hosts
    /etc/host.conf /etc/hostname /etc/gai.conf /etc/protocols /etc/services /etc/os-release /etc/*-release
    /etc/debian_version /etc/nv_tegra_release /etc/mime.types /etc/magic /etc/locale.alias /etc/fonts /etc/python3*
    /etc/matplotlibrc /etc/OpenCL /etc/nvidia /etc/nccl.conf /etc/java* /etc/R /etc/ssl/openssl.cnf /etc/ssl/certs
    /etc/ssl/cert.pem /etc/pki/tls/certs /etc/pki/tls/openssl.cnf /etc/pki/ca-trust /etc/crypto-policies
    /etc/resolv.conf
"""
"""Only a part of ``/etc``, because the site's account may read secrets there."""
_DEVICES = """
    /dev/null /dev/zero /dev/full /dev/random /dev/urandom
    /dev/nvidia* /dev/nvgpu /dev/nvmap /dev/nvhost-* /dev/nvsciipc /dev/dxg /dev/kfd /dev/dri /dev/accel
"""
_PATH_VARIABLES = (
    *("LD_LIBRARY_PATH", "LD_PRELOAD", "CUDA_HOME", "CUDA_PATH", "ROCM_PATH", "JAVA_HOME"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"),
)
_CACHE_VARIABLES = """
    XDG_CACHE_HOME XDG_CONFIG_HOME XDG_DATA_HOME XDG_STATE_HOME XDG_RUNTIME_DIR FLWR_HOME HF_HOME HF_HUB_CACHE
    HUGGINGFACE_HUB_CACHE HF_DATASETS_CACHE TRANSFORMERS_CACHE TORCH_HOME TORCH_EXTENSIONS_DIR TRITON_CACHE_DIR
    KERAS_HOME MPLCONFIGDIR NUMBA_CACHE_DIR CUDA_CACHE_PATH PYTHONPYCACHEPREFIX
"""
_OWN_PACKAGES = ("fl", "edge", "server", "simulations")
_DESCRIBE = "import json, sys; print(json.dumps([sys.executable, sys.prefix, sys.base_prefix, *sys.path]))"
_DESCRIBE_WITHIN_S = 60


def devices() -> list[str]:
    """Return the devices that any program may use, and the accelerators."""
    return [path for pattern in _DEVICES.split() for path in glob.glob(pattern)]


def has_nvidia() -> bool:
    """Return whether NVIDIA's driver is present."""
    return any(path.startswith(("/dev/nv", "/dev/dxg")) for path in devices())


@functools.cache
def installed(*, with_sources: bool = True) -> tuple[str, ...]:
    """Return the system's programs and libraries, and this process's Python environment; see ``_python_paths``."""
    system = [path for pattern in _SYSTEM.split() for path in glob.glob(pattern)]
    named = [path for name in _PATH_VARIABLES for path in os.environ.get(name, "").split(os.pathsep)]
    specs = filter(None, map(importlib.util.find_spec, _OWN_PACKAGES))
    packages = [path for spec in specs for path in spec.submodule_search_locations or ()]
    python = _python_paths([sys.prefix, sys.base_prefix], sys.path, with_sources=with_sources)
    return tuple(dict.fromkeys(filter(os.path.isabs, (*system, *named, *packages, *python))))


@functools.cache
def environment_of(interpreter: str, *, with_sources: bool = True) -> tuple[str, ...]:
    """Return the files of another Python environment; none if it does not start, which its script will report."""
    try:
        argv = [interpreter, "-E", "-c", _DESCRIBE]
        output = subprocess.check_output(argv, cwd="/", stdin=subprocess.DEVNULL, timeout=_DESCRIBE_WITHIN_S)
        paths = json.loads(output.splitlines()[-1])
    except (OSError, subprocess.SubprocessError, ValueError, IndexError):
        paths = []
    return interpreter, *filter(os.path.isabs, _python_paths(paths[:3], paths[3:], with_sources=with_sources))


def _python_paths(prefixes: list[str], paths: list[str], *, with_sources: bool) -> Iterator[str]:
    """Yield an environment's prefixes and its packages, given its ``sys.path``.

    ``with_sources`` adds the other entries and the editable installations, beside which a user may keep data. A
    checkout of fedfleet is not among them, because it may contain state directories.
    """
    yield from prefixes
    yield from (path for path in paths if with_sources or path.endswith("-packages"))
    if not with_sources:
        return
    for origin in (file for path in filter(None, paths) for file in Path(path).glob("*.dist-info/direct_url.json")):
        with contextlib.suppress(OSError, ValueError, KeyError):
            described = json.loads(origin.read_bytes())
            if described["dir_info"]["editable"] and not origin.parent.name.startswith("fedfleet-"):
                yield urllib.parse.unquote(urllib.parse.urlsplit(described["url"]).path)


def without(paths: Iterable[str], hidden: Iterable[str]) -> Iterator[str]:
    """Replace each path that contains a hidden one with its other entries, because Landlock has no exceptions."""
    secrets = [Path(os.path.realpath(path)) for path in hidden]
    for path in (Path(os.path.realpath(path)) for path in paths):
        if not any(secret.is_relative_to(path) for secret in secrets):
            yield str(path)
        elif path not in secrets:
            with contextlib.suppress(OSError):
                entries = [str(entry) for entry in path.iterdir() if not entry.is_symlink()]
                yield from without(entries, map(str, secrets))


def lend_weights(home: Path) -> list[str]:
    """Link the models that this account has downloaded into the caches of a new home, and return their paths."""
    variables = os.environ
    cache = Path(variables.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    hub = variables.get("HF_HUB_CACHE") or Path(variables.get("HF_HOME") or cache / "huggingface", "hub")
    torch = Path(variables.get("TORCH_HOME") or cache / "torch", "hub")
    keras = Path(variables.get("KERAS_HOME") or os.path.expanduser("~/.keras"))
    sources = {
        ".cache/huggingface/hub": Path(hub).glob("models--*"),
        ".cache/torch/hub/checkpoints": torch.glob("checkpoints/*"),
        ".cache/torch/hub": torch.glob("*_*"),  # the repositories, and the list of the trusted ones
        ".keras/models": keras.glob("models/*"),
    }
    lent = []
    for directory, models in sources.items():
        with contextlib.suppress(OSError):  # an account need not have a home
            for model in models:
                (home / directory).mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    (home / directory / model.name).symlink_to(model.absolute())
                lent.append(str(model.absolute()))
    return lent


def move_home(variables: MutableMapping[str, str], home: str) -> None:
    """Point the libraries' caches in some environment variables at a directory."""
    variables["PYTHONUSERBASE"] = site.getuserbase()
    for name in _CACHE_VARIABLES.split():
        variables.pop(name, None)
    variables["HOME"] = home
    variables["GIT_CONFIG_NOSYSTEM"] = "1"  # git stops if it cannot read /etc/gitconfig, which may have secrets
    variables["TORCHINDUCTOR_CACHE_DIR"] = os.path.join(home, ".cache", "torchinductor")  # by default in TMPDIR
