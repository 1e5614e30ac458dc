"""``fl --version``: prints the installed versions, for bug reports."""

from __future__ import annotations

import ctypes
import importlib.metadata
import importlib.util
import os
import platform
import runpy
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl import __version__
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.protocol.handshake import REVISION


def version(as_json: AsJson = False) -> None:
    """Show the installed versions and the training device."""
    facts: dict[str, Any] = {
        "fedfleet": __version__,
        "revision": REVISION,
        "python": platform.python_version(),
        "flwr": _installed("flwr"),
        "torch": _installed("torch"),
        "cuda": None,
        "device": None,
    }
    if facts["torch"]:
        build = _torch_build()
        facts["cuda"], facts["device"] = build.get("cuda"), _device(build)
    rows = [(part, str(value or "not available")) for part, value in facts.items()]
    print_rows(facts, ["component", "version"], rows, as_json=as_json)


def _torch_build() -> dict[str, Any]:
    """Return the contents of ``torch.version`` without importing torch, which takes seconds."""
    spec = importlib.util.find_spec("torch")
    return runpy.run_path(str(Path(spec.origin).with_name("version.py"))) if spec and spec.origin else {}


def _device(build: Mapping[str, Any]) -> str:
    """Return the device that this build of torch would select. ``fl site selftest`` asks torch itself."""
    if (build.get("cuda") and _has_cuda(build["cuda"])) or (build.get("hip") and os.access("/dev/kfd", os.W_OK)):
        return "cuda"
    if build.get("xpu") and any(os.access(path, os.W_OK) for path in Path("/dev/dri").glob("render*")):
        return "xpu"
    return "mps" if (platform.system(), platform.machine()) == ("Darwin", "arm64") else "cpu"


def _has_cuda(version: str) -> bool:
    """Return whether NVIDIA's driver has a visible GPU, and supports this major version of CUDA."""
    try:
        driver = ctypes.CDLL("nvcuda.dll" if os.name == "nt" else "libcuda.so.1")
    except OSError:
        return False
    supported, count = ctypes.c_int(), ctypes.c_int()
    if driver.cuInit(0) or driver.cuDriverGetVersion(ctypes.byref(supported)):
        return False
    driver.cuDeviceGetCount(ctypes.byref(count))
    return count.value > 0 and supported.value // 1000 >= int(version.partition(".")[0])


def _installed(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
