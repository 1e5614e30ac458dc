"""``fl site selftest``: checks that this machine or task image can train, and explains why it cannot.

The checks run in order and stop at the first failure, because each depends on the earlier ones. They need neither an
enrolled site, nor data, nor a network.
"""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from edge.status import probe
from fl.console import human_bytes
from fl.errors import FLError
from fl.system.gpu import cuda_probe
from fl.system.installation import installing
from fl.system.installation.extras import import_torch

if TYPE_CHECKING:
    from fl.tasks.runtime.hardware import TorchBuild

MIN_DRIVERS = {11: 450, 12: 525, 13: 580}
"""The oldest Linux driver branch for each major version of CUDA."""

_DRIVER_FIX = "install the GPU's driver; in a pod, also request a GPU and set the RuntimeClass (nvidia)"
_IMAGE_FIX = "use the image fl-site-cuda, fl-site-cuda12 or fl-site-jetson, or install a build of torch for this GPU"
_FAULT_FIX = "look for Xid errors in dmesg and for other processes in nvidia-smi; then try another driver version"


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """The result of one check."""

    name: str
    status: Literal["ok", "warning", "failed", "skipped"]
    detail: str
    """The finding, or the cause of a warning or failure."""
    fix: str = ""
    values: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The figures in ``detail``, for programs."""


def run(*, require_gpu: bool = False, analyses_only: bool = False) -> list[Check]:
    """Run the checks, up to and including the first that fails.

    Args:
        require_gpu: Fail, instead of testing the CPU, if torch finds no GPU.
        analyses_only: Check only what analyses such as ``glm`` need, which is not torch.
    """
    results = []
    for check in _analysis_checks() if analyses_only else _checks(require_gpu):
        results.append(check)
        if check.status == "failed":
            break
    return results


def _analysis_checks() -> Iterator[Check]:
    from fl.tasks import Site, create

    try:
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "table.csv").write_text("x,y\n1,2\n2,3\n3,5\n", encoding="utf-8")
            task = create("glm", {"family": "gaussian", "target": "y", "columns": ["x"]})
            problems = task.data_summary(Site("selftest", Path(directory))).refused
    except (ImportError, OSError) as err:
        problems = (_first_line(err),)
    if problems:
        yield Check("tables", "failed", problems[0].partition(";")[0], installing.command("tables"))
    else:
        yield Check("tables", "ok", "a CSV file can be read for an analysis")


def _checks(require_gpu: bool) -> Iterator[Check]:
    try:
        import_torch()
    except (FLError, ImportError, OSError) as err:
        fix = f"run it in a task image, such as fl-site-torch, or: {getattr(err, 'hint', 'reinstall torch')}"
        fix += "; a site that only takes part in analyses needs no torch: fl site selftest --analyses-only"
        yield Check("torch", "failed", _first_line(err), fix)
        return
    from fl.tasks.runtime import hardware

    build = hardware.torch_build()
    runtime = f" for CUDA {build.cuda}" if build.cuda else f" for ROCm {build.rocm}" if build.rocm else ""
    yield Check("torch", "ok", f"{build.version}{runtime}", values=dataclasses.asdict(build))
    gpus, problem = probe.nvidia_gpus()
    if gpus:
        yield Check("driver", "ok", f"NVIDIA {gpus[0]['driver']}", values={"version": gpus[0]["driver"]})
    device = "cuda" if cuda_probe.examine().without_kernels else build.device  # its checks explain the problem
    if device == "cpu":
        cause, fix = _explain_missing_gpu(build, gpus, problem)
        if require_gpu or gpus:
            yield Check("device", "failed" if require_gpu else "warning", cause, fix)
        else:
            yield Check("device", "ok", f"cpu ({cause})")
    elif device == "cuda":
        yield from _cuda_checks(build, gpus)
    else:
        yield Check("device", "ok", device)
    if device != "cpu":
        yield _outer_product_check(device)
    yield from _training_checks(device)
    if device == "cuda" and (count := hardware.cuda_device().count) > 1:
        yield _parallel_check(device, count)


def _explain_missing_gpu(build: TorchBuild, gpus: Sequence[Mapping[str, Any]], problem: str) -> tuple[str, str]:
    """Return why torch finds no GPU, and the fix."""
    if not (build.cuda or build.rocm):
        return f"torch {build.version} is not built for {gpus[0]['name'] if gpus else 'CUDA or ROCm'}", _IMAGE_FIX
    if build.rocm:
        return "torch finds no AMD GPU", "give this user or pod access to /dev/kfd and /dev/dri (the group render)"
    if not gpus:
        return f"torch finds no GPU: {problem}", _DRIVER_FIX
    return _explain_old_driver(build, gpus) or (
        f"nvidia-smi lists {gpus[0]['name']}, but torch cannot use it",
        "check CUDA_VISIBLE_DEVICES, the access to /dev/nvidia*, and that NVIDIA_DRIVER_CAPABILITIES includes compute",
    )


def _explain_old_driver(build: TorchBuild, gpus: Sequence[Mapping[str, Any]]) -> tuple[str, str] | None:
    """Explain a failure by the driver's version. An old driver may work, with NVIDIA's forward compatibility."""
    if not (gpus and build.cuda):
        return None
    needed, branch = MIN_DRIVERS.get(int(build.cuda.partition(".")[0]), 0), gpus[0]["driver"].partition(".")[0]
    if not branch.isdecimal() or int(branch) >= needed:
        return None
    other_image = ", or use the image fl-site-cuda12" if int(branch) >= MIN_DRIVERS[12] else ""
    return (
        f"the driver {gpus[0]['driver']} is too old for CUDA {build.cuda}",
        f"install driver {needed} or newer{other_image}",
    )


def _cuda_checks(build: TorchBuild, gpus: Sequence[Mapping[str, Any]]) -> Iterator[Check]:
    from fl.tasks.runtime import hardware
    from fl.tasks.trainer import selftest

    try:
        gpu = hardware.cuda_device()
    except RuntimeError as err:
        explanation = _explain_old_driver(build, gpus) or (f"CUDA does not start: {_first_line(err)}", _FAULT_FIX)
        yield Check("device", "failed", *explanation)
        return
    capability = f"compute capability {gpu.compute_capability}"
    detail = f"{gpu.name}, {capability}, {human_bytes(gpu.memory_bytes)}"
    values = dataclasses.asdict(gpu)
    if gpu.count > 1:
        detail += f"; by default, a task uses only the first of {gpu.count} GPUs"
        fix = "set data_parallel in site.toml, request one GPU per task pod, or select one with CUDA_VISIBLE_DEVICES"
        yield Check("device", "warning", detail, fix, values)
    else:
        yield Check("device", "ok", detail, values=values)
    try:
        selftest.run_kernel("cuda")
    except RuntimeError as err:
        if any(phrase in str(err) for phrase in cuda_probe.NO_KERNEL_ERRORS):
            cause = f"this build of torch has no kernels for {capability}, only for {' '.join(gpu.architectures)}"
            yield Check("kernels", "failed", cause, _IMAGE_FIX)
        else:
            yield Check("kernels", "failed", _first_line(err), _FAULT_FIX)
    else:
        yield Check("kernels", "ok", f"this build of torch supports {capability}")


def _outer_product_check(device: str) -> Check:
    from fl.tasks.runtime import hardware

    name = "outer product"
    try:
        hardware.run_outer_product(device)
    except Exception as err:  # Triton and the compiler that it calls raise errors of many classes
        fix = "set TORCH_DISABLE_NATIVE_JIT=1 in the task image or the chart's tasks.env, or install a C compiler"
        return Check(name, "failed", _first_line(err), fix)
    return Check(name, "ok", "the bmm of rotary embeddings is correct")


def _training_checks(device: str) -> Iterator[Check]:
    from fl.tasks.trainer import selftest

    name, fix = "training step", "reinstall torch, and check the free memory" if device == "cpu" else _FAULT_FIX
    try:
        errors = selftest.step_errors(device)
        for precision, error in errors.items():
            if not error <= (tolerance := selftest.TOLERANCES[precision]):
                cause = f"the {precision} update differs from the CPU's by {error:.2g} of its norm, above {tolerance}"
                yield Check(name, "failed", cause, fix, errors)
                return
        figures = ", ".join(f"{error:.1g} in {precision}" for precision, error in errors.items())
        yield Check(name, "ok", f"relative error against float64 on the CPU: {figures}", values=errors)
        name = "throughput"
        report = selftest.measure_throughput(device)
    except (FLError, RuntimeError) as err:
        yield Check(name, "failed", _first_line(err), fix)
    else:
        detail = f"{report.samples_per_s:,.0f} examples/s on {device} in {report.precision} (small CNN, 32 × 32 pixels)"
        yield Check(name, "ok", detail, values=dataclasses.asdict(report))


def _parallel_check(device: str, count: int) -> Check:
    """A problem is only a warning, because a site uses one GPU unless its owner opts in."""
    from fl.tasks.trainer import selftest

    name, fix = "data parallel", "leave data_parallel unset; NCCL_DEBUG=INFO shows why NCCL fails"
    try:
        error = selftest.parallel_error(device, count)
    except RuntimeError as err:
        return Check(name, "warning", _first_line(err), fix)
    detail, values = f"relative error of {count} devices against one: {error:.1g}", {"count": count, "error": error}
    if not error <= selftest.TOLERANCES["float32"]:
        return Check(name, "warning", detail, fix, values)
    return Check(name, "ok", detail, values=values)


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__
