"""Which requests may share a process, and which need the site's data."""

import dataclasses

import pytest
from flwr.common.secure_aggregation.secaggplus_constants import Stage

from edge.runner.executors import reuse
from edge.runner.task.run_step import _KEY_STAGES, RunStep
from edge.site_file import SiteFile
from fl.errors import ConfigError
from fl.flower.records import RunFileJob
from fl.flower.wire import bundles
from fl.policy.loader import Policy
from fl.protocol.port import Request
from fl.secagg.messages import STAGES
from server.flower import fab
from tests.support import egress
from tests.support.probe_apps import HEAD, PROJECT

PRIVATE = '{"epsilon": 1.0}'


@pytest.fixture(autouse=True)
def _no_earlier_runs(monkeypatch):
    monkeypatch.setattr(reuse, "_private_runs", set())


def request_for(task="digits", keep_loaded=None, protection="", phase="train", **fields):
    job = RunFileJob(
        request=Request(phase=phase, round=1, attempt=1, seed=1, **fields), task={"name": task}, training={}
    )
    request = egress.request(protection=protection)
    return dataclasses.replace(request, job=job, is_run_file=True, is_builtin=":" not in task, keep_loaded=keep_loaded)


def is_allowed(request, **settings):
    return reuse.decide(SiteFile(id="a", gateways=("centre",), **settings), Policy(), request, "", {}).is_allowed


@pytest.mark.parametrize(
    ("asked", "settings", "expected"),
    [
        (request_for(), {}, True),
        (request_for(), {"memory_mib": 1000, "cpu_s": 10, "data_parallel": 1}, True),
        (request_for(protection=PRIVATE), {}, True),
        (request_for(keep_loaded=False), {}, False),
        (request_for(keep_loaded=True), {"warm_apps": 0}, False),
        (request_for(keep_loaded=True), {"data_parallel": True}, False),
        (request_for("my:Task"), {}, False),
        (request_for("my:Task", True), {}, True),
        (request_for("my:Task", True, '{"masked": true}'), {}, True),
        (request_for("my:Task", True, PRIVATE, phase="initialise"), {}, False),
        (request_for("my:Task", True, options={"privacy": {}}), {}, False),
    ],
)
def test_a_run_files_request(asked, settings, expected):
    assert is_allowed(asked, **settings) is expected


@pytest.mark.parametrize(("source", "expected"), [(b"", True), (b"from fl.flower.privacy import privacy_mod", False)])
def test_a_private_flower_app_is_never_kept(source, expected):
    files = {"pyproject.toml": f"{PROJECT}[tool.fedfleet]\nkeep_loaded = true".encode(), "probe_app.py": source}
    request = dataclasses.replace(egress.request(), bundle=bundles.pack(files), is_builtin=False)
    assert is_allowed(request) is expected


@pytest.mark.parametrize("line", ["keep-loaded = true", 'keep_loaded = "yes"'])
def test_an_invalid_opt_in_is_refused_before_the_run(tmp_path, line):
    (tmp_path / "pyproject.toml").write_text(f"{PROJECT}[tool.fedfleet]\n{line}")
    (tmp_path / "probe_app.py").write_text(HEAD)
    with pytest.raises(ConfigError, match=r"tool\.fedfleet"):
        fab.from_directory(tmp_path)


def test_only_known_key_stages_need_no_data():
    assert {*STAGES, *Stage.all()} - set(_KEY_STAGES) == {"mask", Stage.COLLECT_MASKED_VECTORS}
    steps = {stage: RunStep.of(request_for(phase="secagg", stage=stage), "", {}) for stage in (*STAGES, "future")}
    assert [stage for stage, step in steps.items() if step.needs_data] == ["mask", "future"]
    assert RunStep.of(request_for(phase="train", stage="share"), "", {}).needs_data
