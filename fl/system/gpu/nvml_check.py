"""Lets apps call ``torch.cuda.is_available()`` at import without starting the driver, which would not survive a fork.

With ``VARIABLE``, torch 2.13 only counts the devices that NVML lists, even if the driver is too old for it. Apps would
then select that GPU, and torch's optimisers would fail even on the CPU. The variable is therefore removed, as soon as
torch is imported, unless the driver starts.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from fl.system.gpu import cuda_probe

VARIABLE = "PYTORCH_NVML_BASED_CUDA_CHECK"


def enable() -> None:
    """Use the check in this process and its children. This does not import torch."""
    os.environ.setdefault(VARIABLE, "1")
    if sys.modules.get("torch"):
        _disable_if_wrong()
    elif _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


def enable_if_right() -> None:
    """Use the check in the user's own code too, but only once torch is imported and the driver is known to start."""
    if _lasting_finder not in sys.meta_path:
        sys.meta_path.insert(0, _lasting_finder)
    if sys.modules.get("torch"):
        _set_if_right()


@contextlib.contextmanager
def enabled() -> Iterator[None]:
    """Use the check only in a block or a decorated function, because the process is the user's."""
    previous = os.environ.get(VARIABLE)
    had_finder = _finder in sys.meta_path
    try:
        enable()
        yield
    finally:
        os.environ.pop(VARIABLE, None)
        if previous is not None:
            os.environ[VARIABLE] = previous
        if had_finder:  # torch may have been imported in the block, which an enclosing one has to take into account
            enable()
        elif _finder in sys.meta_path:
            sys.meta_path.remove(_finder)
        if _lasting_finder in sys.meta_path:
            enable_if_right()


def _set_if_right() -> None:
    if VARIABLE not in os.environ and _has_driver():
        findings = cuda_probe.examine_in_fork()
        if findings and not findings.driver_error:
            os.environ[VARIABLE] = "1"


def _has_driver() -> bool:
    """Return whether torch may find a GPU's driver. This saves other machines the probe's fork."""
    import ctypes

    torch: Any = sys.modules["torch"]
    if not hasattr(torch._C, "_cuda_getDeviceCount"):
        return False
    try:
        ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return bool(torch.version.hip)
    return True


def _disable_if_wrong() -> None:
    torch: Any = sys.modules["torch"]
    # Not device_count(), which starts the driver if NVML fails, as it does for MIG.
    if hasattr(torch._C, "_cuda_getDeviceCount"):
        findings = cuda_probe.examine_in_fork()
        if findings and findings.driver_error:
            os.environ.pop(VARIABLE, None)


class _TorchFinder:
    """An entry of ``sys.meta_path`` that calls a function at the end of torch's import."""

    def __init__(self, on_import: Callable[[], None]) -> None:
        self._on_import = on_import

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != "torch":
            return None
        later_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, path, target) for finder in later_finders if hasattr(finder, "find_spec"))
        spec = next(filter(None, specs), None)
        if spec and spec.loader:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    self._on_import()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


_finder = _TorchFinder(_disable_if_wrong)
_lasting_finder = _TorchFinder(_set_if_right)
