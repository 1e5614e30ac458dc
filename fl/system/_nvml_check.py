"""Lets apps call ``torch.cuda.is_available()`` at import without starting the driver, which would not survive a fork.

With ``VARIABLE``, torch 2.13 only counts the devices that NVML lists, even if the driver is too old for it. Apps would
then select that GPU, and torch's optimisers would fail even on the CPU. The variable is therefore removed, as soon as
torch is imported, unless the driver starts.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from fl.system import _cuda_probe

VARIABLE = "PYTORCH_NVML_BASED_CUDA_CHECK"


def enable() -> None:
    """Use the check in this process and its children. This does not import torch."""
    os.environ.setdefault(VARIABLE, "1")
    if sys.modules.get("torch"):
        _disable_if_wrong()
    elif _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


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


def _disable_if_wrong() -> None:
    torch: Any = sys.modules["torch"]
    # Not device_count(), which starts the driver if NVML fails, as it does for MIG.
    if hasattr(torch._C, "_cuda_getDeviceCount"):
        findings = _cuda_probe.examine_in_fork()
        if findings and findings.driver_error:
            os.environ.pop(VARIABLE, None)


class _TorchFinder:
    """An entry of ``sys.meta_path`` that calls ``_disable_if_wrong`` at the end of torch's import."""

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
                    _disable_if_wrong()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


_finder = _TorchFinder()
