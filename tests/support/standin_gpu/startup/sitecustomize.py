"""Emulates ``torch.cuda`` in every process that has this directory on ``PYTHONPATH`` and imports torch."""

import ctypes
import importlib.machinery
import os
import sys
import types
import warnings

BUILT_FOR = 13000


class Runtime:
    """The state of the CUDA runtime. The rules for forks follow the docstrings of ``torch.cuda`` 2.13."""

    def __init__(self, library, architectures):
        self.architectures = architectures
        self.library = library
        self.driver_pid = self.variable("driver_pid")
        self.torch_pid = None
        self.has_warned = False
        self.device = 0

    def variable(self, name):
        return ctypes.c_long.in_dll(self.library, name)

    def start_driver(self):
        """Return the error of ``cudaGetDeviceCount``, as c10 words it, or an empty string."""
        version = int(os.environ.get("STANDIN_DRIVER", BUILT_FOR))
        if version < BUILT_FOR:
            return f"The NVIDIA driver on your system is too old (found version {version}). Please update it."
        self.driver_pid.value = self.driver_pid.value or os.getpid()
        return "" if self.driver_pid.value == os.getpid() else "CUDA error: initialization error"

    def count_devices(self):
        self.torch_pid = self.torch_pid or os.getpid()
        error = self.start_driver()
        if "too old" in error:  # a fork inherits c10's count, so that has no error
            if not self.has_warned:
                self.has_warned = True
                warnings.warn(f"CUDA initialization: {error}", stacklevel=2)
            return 0
        return 0 if os.environ.get("CUDA_VISIBLE_DEVICES") == "" else int(os.environ.get("STANDIN_GPUS", "1"))

    def initialise(self):
        self.torch_pid = self.torch_pid or os.getpid()
        if error := self.start_driver():
            raise RuntimeError(error)
        if not self.count_devices():
            raise RuntimeError("No CUDA GPUs are available")
        gpu = self.properties(0)
        compatible = range(10 * gpu.major, 10 * gpu.major + gpu.minor + 1)
        self.variable("has_kernels").value = any(number in compatible for number in self.architectures)

    def properties(self, index):
        capabilities = os.environ.get("STANDIN_CAPABILITY", "8.0").split(",")
        major, minor = map(int, capabilities[index % len(capabilities)].split("."))
        return types.SimpleNamespace(name="stand-in", uuid="0", major=major, minor=minor, total_memory=8 << 30)

    def set_device(self, device):
        self.device = getattr(device, "index", device)

    def check_context(self, *args, **kwargs):
        if self.variable("has_asserted").value:
            raise RuntimeError("CUDA error: device-side assert triggered")

    def synchronize(self, device=None):
        self.check_context()
        self.variable("synchronisations").value += 1

    def memory_info(self, device=None):
        capacity_bytes = self.variable("capacity_bytes").value
        return capacity_bytes - self.variable("allocated_bytes").value, capacity_bytes

    def reset_peak(self, device=None):
        self.variable("peak_bytes").value = self.variable("allocated_bytes").value


def patch_cuda(torch, runtime):
    def initialising(function):
        def call(*args, **kwargs):
            torch.cuda._lazy_init()
            return function(*args, **kwargs)

        return call

    def get_accelerator():  # starts the driver without torch's knowledge (pytorch/pytorch#190708)
        return torch.device("cpu" if runtime.start_driver() else "cuda")

    vars(torch._C).update(
        _cuda_getDeviceCount=runtime.count_devices,
        _cuda_init=runtime.initialise,
        _cuda_getArchFlags=lambda: " ".join(f"sm_{number}" for number in runtime.architectures),
        _cuda_getCurrentRawStream=lambda index: 0,
        _get_accelerator=get_accelerator,
    )
    vars(torch.cuda).update(
        standin=runtime.variable,
        _cudart=types.SimpleNamespace(),
        _is_in_bad_fork=lambda: runtime.torch_pid not in (None, os.getpid()),
        _get_device_properties=runtime.properties,
        current_device=initialising(lambda: runtime.device),
        set_device=initialising(runtime.set_device),
        synchronize=initialising(runtime.synchronize),
        is_bf16_supported=initialising(lambda including_emulation=True: os.environ.get("STANDIN_BF16", "1") == "1"),
        mem_get_info=initialising(runtime.memory_info),
        max_memory_allocated=lambda device=None: runtime.variable("peak_bytes").value,
        reset_peak_memory_stats=runtime.reset_peak,
        get_rng_state=initialising(runtime.check_context),
        set_rng_state=runtime.check_context,
        manual_seed=runtime.check_context,
        manual_seed_all=runtime.check_context,
        empty_cache=runtime.check_context,
        is_current_stream_capturing=lambda: False,
    )


class TorchFinder:
    def find_spec(self, name, path=None, target=None):
        if name != "torch":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name)
        execute = spec.loader.exec_module

        def exec_module(torch):
            # The stand-in is loaded first, because torch looks up CUDA's hooks only once.
            ctypes.CDLL(os.path.join(spec.submodule_search_locations[0], "lib", "libtorch_cpu.so"))
            library = ctypes.CDLL(os.environ["STANDIN_LIBRARY"])
            execute(torch)
            patch_cuda(torch, Runtime(library, sorted(torch.cuda.PYTORCH_RELEASES_CODE_CC["13.0"]["x86_64"])))

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, TorchFinder())
