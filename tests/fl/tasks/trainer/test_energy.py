"""The energy counter, through the real ``pynvml`` and a small C library in place of the driver's."""

import ctypes
import shutil
import subprocess
import types

import pynvml
import pytest
import torch

from fl.tasks.runtime import meter

DRIVER = """
#include <string.h>
int nvmlInitWithFlags(unsigned flags) { return 0; }
int nvmlDeviceGetHandleByUUID(const char* uuid, void** handle) { return strcmp(uuid, "GPU-known") ? 6 : 0; }
int nvmlDeviceGetTotalEnergyConsumption(void* handle, unsigned long long* energy) { *energy = 2500; return 0; }
"""


@pytest.mark.skipif(not shutil.which("gcc"), reason="gcc is not installed")
@pytest.mark.parametrize(("uuid", "energy_j"), [("known", 2.5), ("other", None)])
def test_energy_is_read_in_joules_from_the_gpu_in_use(tmp_path, monkeypatch, uuid, energy_j):
    library = tmp_path / "nvml.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=DRIVER, text=True, check=True)
    monkeypatch.setattr(pynvml, "nvmlLib", ctypes.CDLL(str(library)))
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: types.SimpleNamespace(uuid=uuid))
    assert meter.energy_counter(torch.device("cuda"))() == energy_j
