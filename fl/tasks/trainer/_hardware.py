"""Describes the installed build of torch and its GPU, for ``fl site selftest``."""

from __future__ import annotations

import dataclasses

import torch

from fl.tasks.trainer.device import choose


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TorchBuild:
    """The versions of torch, its CUDA and its ROCm, and the device type that tasks would select."""

    version: str
    cuda: str | None
    rocm: str | None
    device: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CudaDevice:
    """The GPU that tasks use, the number of GPUs, and the architectures for which torch has kernels."""

    name: str
    compute_capability: str
    memory_bytes: int
    count: int
    architectures: list[str]


def torch_build() -> TorchBuild:
    """Describe the installed torch."""
    return TorchBuild(
        version=str(torch.__version__),
        cuda=torch.version.cuda,
        rocm=torch.version.hip,
        device=choose("auto").type,
    )


def cuda_device() -> CudaDevice:
    """Initialise CUDA and describe its current device, or raise ``RuntimeError``."""
    properties = torch.cuda.get_device_properties(torch.cuda.current_device())
    return CudaDevice(
        name=properties.name,
        compute_capability=f"{properties.major}.{properties.minor}",
        memory_bytes=properties.total_memory,
        count=torch.cuda.device_count(),
        architectures=torch.cuda.get_arch_list(),
    )
