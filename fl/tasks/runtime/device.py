"""Selects the torch device and precision from ``training.device`` and ``training.precision``."""

from __future__ import annotations

import dataclasses
import logging
from typing import TYPE_CHECKING, Literal

from fl.config import unknown
from fl.data import data_warnings
from fl.errors import ConfigError
from fl.system.gpu import assigned_gpu, cuda_probe
from fl.system.installation.extras import require

if TYPE_CHECKING:
    import torch

log = logging.getLogger(__name__)

PREFERENCE = ("cuda", "xpu", "mps", "cpu")
"""The order in which ``auto`` tries devices."""

_warns_of_unused_gpus = True


def choose(name: str) -> torch.device:
    """Resolve a device name. ``auto`` skips a GPU that cannot compute, with a warning.

    Args:
        name: ``auto``, or one of ``PREFERENCE``.

    Raises:
        ConfigError: If the name is unknown or the device is unavailable; the hint lists the available devices.
        TaskError: If torch is not installed.
    """
    require("torch")
    import torch

    if name not in ("auto", *PREFERENCE):
        raise unknown("device", name, ("auto", *PREFERENCE))
    if name == "cpu":  # looking for GPUs may initialise their driver
        return torch.device(name)
    devices = available()
    problem = None if "cuda" in devices else _cuda_problem()
    if name == "auto":
        if devices[0] == "cpu":
            _warn_of_cpu(problem)
        return torch.device(devices[0])
    if name == "cuda" and problem:
        raise ConfigError(f"training.device is cuda, but {problem.cause}", hint=problem.fix, public=True)
    if name not in devices:
        raise ConfigError(
            f"training.device is {name}, but this machine has no such device",
            hint=f"available: {', '.join(devices)}; auto selects {devices[0]}",
            public=True,
        )
    return torch.device(name)


def available() -> list[str]:
    """List the devices that torch can use, best first; ``cpu`` is always the last."""
    import torch

    is_available = {
        "cuda": torch.cuda.device_count() > 0 and _cuda_problem() is None,
        "xpu": torch.xpu.is_available(),
        "mps": torch.backends.mps.is_available(),
        "cpu": True,
    }
    return [name for name in PREFERENCE if is_available[name]]


@dataclasses.dataclass(frozen=True, slots=True)
class _CudaProblem:
    cause: str
    fix: str
    public_warning: str


def _cuda_problem() -> _CudaProblem | None:
    """Return why the GPU that ``cuda`` stands for cannot compute, if there is one."""
    import torch

    findings = cuda_probe.examine()
    if findings.driver_error:
        cause = f"the GPU's driver does not work with torch {torch.__version__}: {findings.driver_error}"
        return _CudaProblem(cause, "update the driver, or install a build of torch for it", assigned_gpu.DRIVER_FAILS)
    index = torch.cuda.current_device() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]
    if gpu := findings.without_kernels.get(index):
        cause = f"torch {torch.__version__} has no kernels for the GPU ({gpu})"
        fix = "install a build of torch for this GPU, or select another with CUDA_VISIBLE_DEVICES"
        return _CudaProblem(cause, fix, assigned_gpu.NO_KERNELS)
    return None


def _warn_of_cpu(problem: _CudaProblem | None) -> None:
    if problem:
        public = assigned_gpu.UNUSABLE if assigned_gpu.is_assigned() else problem.public_warning
        data_warnings.warn(f"{assigned_gpu.LOG_PREFIX}, because {problem.cause}; {problem.fix}", public=public)
    elif assigned_gpu.is_assigned():
        data_warnings.warn(assigned_gpu.UNUSABLE, public=assigned_gpu.UNUSABLE)


def warn_of_unused_gpus(device: torch.device) -> None:
    """Log once per process that a task uses only one of several visible GPUs."""
    import torch

    if device.type == "cuda" and _warns_of_unused_gpus and (count := torch.cuda.device_count()) > 1:
        suppress_unused_gpus_warning()
        log.warning(
            "%d GPUs are visible, but a task uses only one: set data_parallel in site.toml, request one GPU per task "
            "pod, or select one with CUDA_VISIBLE_DEVICES",
            count,
        )


def suppress_unused_gpus_warning() -> None:
    """Disable ``warn_of_unused_gpus``, for a program that distributes tasks over GPUs itself."""
    global _warns_of_unused_gpus
    _warns_of_unused_gpus = False


def has_failed_assert(device: torch.device) -> bool:
    """Whether a kernel has failed a device-side assert, after which this process cannot use the GPU any more."""
    import torch

    if device.type == "cuda":
        try:
            torch.cuda.synchronize()
        except RuntimeError as err:
            return "device-side assert" in str(err)
    return False


def choose_precision(name: str, device: torch.device) -> Literal["float32", "bfloat16"]:
    """Resolve the precision of the forward pass; parameters, gradients and updates are always float32.

    Args:
        name: ``float32``, ``bfloat16``, or ``auto``: bfloat16 on a GPU that supports it natively, else
            float32 (a CPU emulates it on most machines, slowly).
        device: Where the training runs.
    """
    import torch

    if name == "auto":
        native = (device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)) or (
            device.type == "xpu" and torch.xpu.is_bf16_supported()
        )
        return "bfloat16" if native else "float32"
    return "bfloat16" if name == "bfloat16" else "float32"
