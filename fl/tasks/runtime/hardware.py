"""Describes the installed build of torch and its GPU, for ``fl site selftest``."""

from __future__ import annotations

import dataclasses

import torch

from fl.tasks.runtime.device import choose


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


def run_outer_product(device: str) -> None:
    """Compute a batch of outer products, for which torch 2.13 compiles a Triton kernel at first use.

    Raises:
        RuntimeError: If the result is wrong. Errors of the compilation propagate.
    """
    columns = torch.arange(8.0).reshape(2, 4, 1)
    rows = torch.arange(6.0).reshape(2, 1, 3)
    product = torch.bmm(columns.to(device), rows.to(device))
    if not torch.equal(product.cpu(), columns * rows):
        raise RuntimeError("an outer product differs from the CPU's")
