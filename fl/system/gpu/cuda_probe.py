"""Finds out whether torch can compute on this machine's GPUs, and leaves this process able to fork.

A process that has started CUDA's driver cannot use a GPU in its forks, so the probe runs in a fork itself. Forks of
this process inherit the result. torch must already be imported.
"""

from __future__ import annotations

import contextlib
import dataclasses
import multiprocessing
import os
import re
import signal
import sys
import warnings
from collections.abc import Callable
from typing import Any, TypeVar

from fl.system.machine import forks, portable

T = TypeVar("T")

TIMEOUT_S = 30.0
NO_KERNEL_ERRORS = ("no kernel image", "invalid device function")
BUSY_ERRORS = ("out of memory", "busy or unavailable")
"""Phrases of CUDA's errors for a GPU that another program fills or holds exclusively."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """Why visible GPUs cannot compute. It is empty if all can, or if there is none."""

    driver_error: str = ""
    """The first sentence of torch's error, if CUDA does not start."""
    without_kernels: dict[int, str] = dataclasses.field(default_factory=dict)
    """The name and compute capability of each GPU for which torch has no kernels, by index."""


_known: dict[str | None, Findings] = {}
"""The findings so far, by ``CUDA_VISIBLE_DEVICES``."""


def examine() -> Findings:
    """Return the findings. This process starts the driver only if a fork could not."""
    torch: Any = sys.modules["torch"]
    if not torch.cuda.device_count():
        return Findings()
    examine_in_fork()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible not in _known and (findings := _probe()):
        _known[visible] = findings
    return _known.get(visible, Findings())


def examine_in_fork() -> Findings | None:
    """Return the findings without ever starting the driver in this process; ``None`` if there is no answer."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    findings = _known.get(visible) or _call_in_fork(_probe)
    # An error is not final: the driver may be repaired, and a fork also fails if this process has started it.
    if findings and not findings.driver_error:
        _known[visible] = findings
    return findings


def count_usable() -> int:
    """Return the number of GPUs before the first one that cannot compute."""
    torch: Any = sys.modules["torch"]
    findings = examine()
    return 0 if findings.driver_error else min(findings.without_kernels, default=int(torch.cuda.device_count()))


def can_train_in_fork(device: str) -> bool:
    """Return whether a fork could train on a device.

    On a machine with a GPU, the first backward pass starts autograd's device threads, even on the CPU, and torch then
    rejects backward passes in forks. It reports neither that nor a started driver, so this tries both.
    """
    torch: Any = sys.modules["torch"]

    def train() -> bool:
        if device == "cuda":
            torch.cuda.init()
        torch.ones((), device="cpu", requires_grad=True).backward()
        return True

    return not torch.cuda.device_count() or bool(_call_in_fork(train))


def _probe() -> Findings | None:
    torch: Any = sys.modules["torch"]
    without_kernels = {}
    with warnings.catch_warnings(action="ignore"):  # torch's warnings would repeat the caller's
        try:
            if not torch.cuda.device_count():
                return None
            torch.cuda.is_available()  # warns of an old driver, but only in the first call
            torch.cuda.init()
            for index in range(torch.cuda.device_count()):
                if not _has_kernels(index):
                    gpu = torch.cuda.get_device_properties(index)
                    without_kernels[index] = f"{gpu.name}, compute capability {gpu.major}.{gpu.minor}"
        except (RuntimeError, torch.cuda.DeferredCudaCallError) as err:
            if any(phrase in str(err) for phrase in BUSY_ERRORS):
                return None
            return Findings(driver_error=re.split(r"\.\s|\n", str(err).strip())[0] or type(err).__name__)
    return Findings(without_kernels=without_kernels)


def _has_kernels(index: int) -> bool:
    """Decide by torch's list of architectures where possible, because launching a kernel takes GPU memory."""
    torch: Any = sys.modules["torch"]
    gpu = torch.cuda.get_device_properties(index)
    capability = 10 * gpu.major + gpu.minor
    built = [int(number) for number in re.findall(r"(?:sm|compute)_(\d+)", " ".join(torch.cuda.get_arch_list()))]
    if built and capability < min(built):
        return False
    # Code runs on the later GPUs of its major version, except on integrated ones, such as Jetson's.
    oldest = capability if getattr(gpu, "is_integrated", False) else 10 * gpu.major
    if any(oldest <= number <= capability for number in built):
        return True
    try:
        torch.ones(2, device=f"cuda:{index}").sum().item()
    except RuntimeError as err:
        return not any(phrase in str(err) for phrase in NO_KERNEL_ERRORS)
    return True


def _call_in_fork(function: Callable[[], T]) -> T | None:
    """Return a function's result; ``None`` if it fails or hangs, or if this process cannot fork."""
    if not portable.can_fork_workers():
        return None
    reader, writer = multiprocessing.Pipe(duplex=False)
    with reader, writer, contextlib.suppress(OSError, EOFError):
        with warnings.catch_warnings(action="ignore"):  # about our threads, which the child does not use
            pid = forks.fork()
        if pid == 0:
            try:
                portable.die_with_parent()
                warnings.simplefilter("ignore")
                writer.send(function())
            finally:
                os._exit(0)
        try:
            writer.close()
            result: T | None = reader.recv() if reader.poll(TIMEOUT_S) else None
            return result
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return None
