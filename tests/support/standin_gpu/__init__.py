"""A stand-in GPU, on which the code for CUDA runs with the CPU build of torch.

That build has CUDA's dispatch key, autocast rules and autograd, but no allocator or kernels. ``standin.cpp`` supplies
host memory and redirects each kernel to its CPU implementation; ``startup/sitecustomize.py`` emulates the runtime.
torch's own code counts the devices, decides whether CUDA is available, and initialises it.
The product needs no change, and child processes inherit the stand-in.

Like CUDA, it rejects mixed devices, ``.numpy()``, CPU generators, allocations over its capacity, use after a fork, and
every call after a device-side assert. A copy counts as a synchronisation unless it is non-blocking and pinned.
``torch.cuda.standin(name).value`` reads or sets the variables at the top of ``standin.cpp``.

``STANDIN_DRIVER`` is the newest CUDA that the driver supports, such as 12040, and ``STANDIN_CAPABILITY`` the GPUs'
compute capabilities, such as ``8.0,6.1``. The build is that of torch 2.13 for CUDA 13.0.

It says nothing about speed, cuDNN's kernels, determinism, ``torch.compile`` or CUDA graphs. Its kernels and errors are
synchronous, and all its GPUs are device 0 and use the CPU's random generator.
"""

import fcntl
import hashlib
import importlib.metadata
import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.suite import tiers

HERE = Path(__file__).parent
ROOT = HERE.parents[2]


def library():
    """Return the compiled stand-in, which is built once for each source and torch version."""
    torch = Path(importlib.util.find_spec("torch").origin).parent
    if sys.platform != "linux" or any((torch / f"lib/libtorch_{kind}.so").exists() for kind in ("cuda", "hip", "xpu")):
        pytest.skip("the stand-in GPU needs Linux and the CPU build of torch")
    if not shutil.which("g++"):
        pytest.skip("g++ is not installed: apt-get install g++")
    source = HERE / "standin.cpp"
    digest = hashlib.sha256(source.read_bytes() + importlib.metadata.version("torch").encode()).hexdigest()
    cache = Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet") / "standin-gpu"
    cache.mkdir(parents=True, exist_ok=True)
    built = cache / f"{digest[:16]}.so"
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            partial = built.with_suffix(".partial")
            options = ["-std=c++20", "-O0", "-w", "-shared", "-fPIC", f"-I{torch}/include", f"-L{torch}/lib"]
            options.append("-Wl,-soname,libnvidia-ml.so.1")
            subprocess.run(["g++", source, "-o", partial, *options, "-lc10", "-ltorch_cpu"], check=True, timeout=600)
            partial.rename(built)
    return built


def environment(*, gpus=1):
    """Return the environment of a process that has stand-in GPUs."""
    variables = {name: value for name, value in os.environ.items() if name != "PYTORCH_NVML_BASED_CUDA_CHECK"}
    return variables | {
        "PYTHONPATH": os.pathsep.join([str(HERE / "startup"), str(ROOT)]),
        "STANDIN_LIBRARY": str(library()),
        "STANDIN_GPUS": str(gpus),
    }


def run_tests(path, *, gpus=1):
    """Run a file of tests in one process that has stand-in GPUs, and fail with its output unless all pass."""
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", "", "-p", "no:cacheprovider", str(path)]
    command += tiers.NESTED_OPTIONS
    result = subprocess.run(command, env=environment(gpus=gpus), cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stdout + result.stderr
