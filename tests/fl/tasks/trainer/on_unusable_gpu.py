"""Stand-in GPUs that cannot compute. Each test's body runs in a fork, because torch initialises CUDA only once."""

import functools
import os

import pytest
import torch

import fl
from edge.status import probe, selftest
from fl.errors import ConfigError
from fl.system.gpu import cuda_probe, nvml_check
from fl.tasks.runtime.device import choose
from fl.tasks.trainer import rank_processes
from simulations.engine.process import run_in_child
from tests.support.tasks import Largest

OLD_DRIVER = ("STANDIN_DRIVER", "12040")
OLD_GPU = ("STANDIN_CAPABILITY", "6.1")
FAULTS = [
    (OLD_DRIVER, "driver on your system is too old"),
    (OLD_GPU, "no kernels for the GPU"),
    (("STANDIN_CAPABILITY", "13.0"), "no kernels for the GPU"),
]


@pytest.fixture(autouse=True)
def unexamined_driver(monkeypatch):
    """Importing the simulator has examined the driver that the tests replace."""
    monkeypatch.delenv(nvml_check.VARIABLE, raising=False)
    monkeypatch.setattr(cuda_probe, "_known", {})


def forked(test):
    return functools.wraps(test)(lambda **fixtures: run_in_child(functools.partial(test, **fixtures)))


@pytest.mark.parametrize("mode", ["sequential", "pool"])
@pytest.mark.parametrize(("fault", "cause"), FAULTS)
@forked
def test_a_simulation_trains_on_the_cpu_and_warns_once(monkeypatch, caplog, tmp_path, fault, cause, mode):
    monkeypatch.setenv(*fault)
    tables = {"task": {"name": "digits", "network": "mlp"}, "engine": {"mode": mode}}
    run = fl.simulate(tables, tmp_path / "run", rounds=2, sites=3)
    assert run.status == "completed"
    (logged,) = caplog.messages
    assert cause in logged
    (warning,) = run.warnings
    assert "runs on a CPU" in warning
    assert (nvml_check.VARIABLE in os.environ) == (fault != OLD_DRIVER)
    assert torch.cuda.is_available() == (fault != OLD_DRIVER)


@pytest.mark.parametrize(("fault", "cause"), FAULTS)
@forked
def test_an_explicit_device_is_refused_with_the_cause(monkeypatch, fault, cause):
    monkeypatch.setenv(*fault)
    monkeypatch.setenv(nvml_check.VARIABLE, "1")
    assert torch.cuda.is_available()
    with pytest.raises(ConfigError, match=cause):
        choose("cuda")


@forked
def test_torchs_optimisers_work_beside_an_old_driver_and_the_users_variable_is_restored(monkeypatch):
    monkeypatch.setenv(*OLD_DRIVER)
    monkeypatch.setenv(nvml_check.VARIABLE, "1")
    with nvml_check.enabled():
        assert choose("auto").type == "cpu"
        torch.optim.Adam(Largest().model().parameters()).step()
        assert not torch.cuda.is_available()
    assert os.environ[nvml_check.VARIABLE] == "1"


@forked
def test_a_hidden_gpu_causes_no_warning(monkeypatch, caplog):
    monkeypatch.setenv(*OLD_DRIVER)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert (choose("auto").type, caplog.messages) == ("cpu", [])


@pytest.mark.parametrize(
    ("at_import", "ranks"),
    [(torch.cuda.device_count, 2), (torch.get_device_module, 1), (torch.cuda.is_available, 1), (torch.cuda.init, 1)],
)
@forked
def test_ranks_are_forked_only_for_usable_gpus_and_before_the_driver_starts(monkeypatch, caplog, at_import, ranks):
    monkeypatch.setenv("STANDIN_GPUS", "3")
    monkeypatch.setenv("STANDIN_CAPABILITY", "8.0,8.9,6.1")
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    at_import()
    assert choose("auto").type == "cuda"
    with rank_processes.allowed(rank_processes.ALL_GPUS):
        assert rank_processes._size("auto") == ranks
    assert ("has used CUDA" in caplog.text) == (ranks == 1)


@forked
def test_the_selftest_explains_an_old_driver(monkeypatch):
    monkeypatch.setenv(*OLD_DRIVER)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(probe, "nvidia_gpus", lambda: probe.read_gpus("0, NVIDIA L4, 23034, 4, 0, 550.54"))
    check = selftest.run(require_gpu=True)[-1]
    assert (check.status, check.detail) == ("failed", "the driver 550.54 is too old for CUDA 13.0")
    assert check.fix == "install driver 580 or newer, or use the image fl-site-cuda12"


@forked
def test_the_selftest_explains_a_build_without_kernels_for_the_gpu(monkeypatch):
    monkeypatch.setenv(*OLD_GPU)
    check = selftest.run()[-1]
    assert (check.name, check.status) == ("kernels", "failed")
    assert "no kernels for compute capability 6.1, only for sm_75 sm_80" in check.detail
