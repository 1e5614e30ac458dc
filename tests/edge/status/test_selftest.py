"""``fl site selftest`` without a GPU. The GPU's checks are in ``tests/fl/tasks/trainer/on_standin_gpu.py``."""

import json

import pytest
import torch

from edge.commands import site_commands
from edge.status import probe, selftest
from fl.errors import FLError
from fl.protocol.operations import Train
from fl.system.installation import extras
from tests.support.policy_site import PolicySite, privacy

pytestmark = pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")


def install(monkeypatch, *, cuda, driver):
    listed = probe.read_gpus(f"0, NVIDIA L4, 23034, 4, 0, {driver}") if driver else ([], "no nvidia-smi")
    monkeypatch.setattr(probe, "nvidia_gpus", lambda: listed)
    monkeypatch.setattr(torch.version, "cuda", cuda)


def test_a_cpu_passes_with_a_warning_about_an_unused_gpu(monkeypatch, capsys):
    install(monkeypatch, cuda=None, driver="580.65")
    monkeypatch.setattr("fl.tasks.trainer.selftest.BATCH_SIZE", 4)
    monkeypatch.setattr("fl.tasks.trainer.selftest.THROUGHPUT_S", 0.001)
    assert site_commands.selftest(as_json=True) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["ok"]
    assert [(check["name"], check["status"]) for check in report["checks"]] == [
        ("torch", "ok"),
        ("driver", "ok"),
        ("device", "warning"),
        ("training step", "ok"),
        ("throughput", "ok"),
    ]
    assert report["checks"][-1]["values"]["samples_per_s"] > 0


@pytest.mark.parametrize(
    ("cuda", "driver", "cause", "fix"),
    [
        (None, "580.65", "is not built for NVIDIA L4", "fl-site-cuda"),
        ("13.0", None, "torch finds no GPU: no nvidia-smi", "RuntimeClass"),
        ("13.0", "535.183", "the driver 535.183 is too old for CUDA 13.0", "driver 580 or newer, or use the image"),
        ("12.6", "470.256", "the driver 470.256 is too old for CUDA 12.6", "driver 525 or newer"),
        ("13.0", "580.65", "nvidia-smi lists NVIDIA L4, but torch cannot use it", "CUDA_VISIBLE_DEVICES"),
    ],
)
def test_a_required_gpu_that_is_missing_has_a_cause_and_a_fix(monkeypatch, capsys, cuda, driver, cause, fix):
    install(monkeypatch, cuda=cuda, driver=driver)
    assert site_commands.selftest(as_json=True, require_gpu=True) == 1
    assert json.loads(capsys.readouterr().out)["ok"] is False
    with pytest.raises(FLError, match=cause) as caught:
        site_commands.selftest(require_gpu=True)
    assert fix in caught.value.hint


def test_without_torch_it_names_the_task_image(monkeypatch):
    monkeypatch.setattr(extras.importlib.util, "find_spec", lambda name: None)
    (check,) = selftest.run()
    assert (check.status, check.detail) == ("failed", "torch is not installed here")
    assert "fl-site-torch" in check.fix


def test_a_gpu_whose_kernels_need_a_missing_compiler_fails_with_the_fix(monkeypatch):
    def compile_kernel(*_):
        raise RuntimeError("Failed to find C compiler. Please specify via CC environment variable.")

    assert selftest._outer_product_check("cpu").status == "ok"
    monkeypatch.setattr(torch, "bmm", compile_kernel)
    check = selftest._outer_product_check("cpu")
    assert check.status == "failed"
    assert "TORCH_DISABLE_NATIVE_JIT=1" in check.fix


@pytest.mark.parametrize("is_private", [False, True])
def test_a_task_that_cannot_use_its_assigned_gpu_warns_the_centre(monkeypatch, tmp_path, is_private):
    def warns(name, **training):
        reply = PolicySite(tmp_path / name).ask(Train(), private=privacy() if is_private else None, **training)
        assert reply.failure is None
        return any("GPU" in warning for warning in reply.warnings)

    assert not warns("unassigned")
    monkeypatch.setenv("FEDFLEET_HAS_GPU", "1")
    assert warns("assigned")
    assert not warns("unwanted", device="cpu")
