"""A script at a site that gives its tasks a GPU."""

import pytest

from fl.protocol.operations import Evaluate, Train
from fl.system.gpu import assigned_gpu
from fl.tasks import TrainingConfig
from tests.fl.tasks.script.test_trainer import ZEROS, make_site  # noqa: F401
from tests.support.script_projects import SCRIPT

# ruff: noqa: F811


@pytest.mark.parametrize("imports", ["", "import torch"])
def test_a_script_whose_site_has_lost_its_gpu_warns_or_fails_as_a_task_does(make_site, monkeypatch, imports):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    source = SCRIPT.replace("# BEFORE", imports)
    site = make_site(source)
    assert assigned_gpu.UNUSABLE not in site.succeed(Train(), ZEROS, number=1).warnings
    monkeypatch.setenv("FEDFLEET_HAS_GPU", "1")
    for operation in (Train(), Evaluate()):
        assert assigned_gpu.UNUSABLE in site.succeed(operation, ZEROS, number=1).warnings
    on_cpu = make_site(training=TrainingConfig(device="cpu"))
    assert assigned_gpu.UNUSABLE not in on_cpu.succeed(Train(), ZEROS, number=1).warnings
    assert "cannot use the site's GPU" in make_site(training=TrainingConfig(device="cuda")).failure()


def test_a_script_whose_own_framework_has_the_gpu_gets_no_warning(make_site, monkeypatch):
    monkeypatch.setenv("FEDFLEET_HAS_GPU", "1")
    jax = "sys.modules['jax'] = argparse.Namespace(default_backend=lambda: 'gpu')"
    site = make_site(SCRIPT.replace("# BEFORE", jax))
    assert assigned_gpu.UNUSABLE not in site.succeed(Train(), ZEROS, number=1).warnings
