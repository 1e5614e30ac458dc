"""A real runner, on a host and with task pods, tries custom code and lets only a finding leave."""

import contextlib
import dataclasses
import time

import numpy as np
import pytest

from edge.home import Home
from edge.spool import studies
from fl.flower import records, signing
from fl.protocol.operations import Train, Trial
from fl.protocol.site_state import StateRef
from fl.protocol.study import Study
from tests.edge.runner.test_long_tasks import NEEDS_NOISE
from tests.edge.runner.test_training_scripts import ANY_CODE, WITH_WORK
from tests.fl.tasks.script.test_trainer import ZEROS
from tests.support import egress, script_projects
from tests.support.local_pods import LocalPods
from tests.support.policies import merged
from tests.support.runner import sites
from tests.support.script_projects import SCRIPT, script, write_sites

HOUR = "__import__('time').sleep(3600)"
TASK = """
import fl, time, torch

class Line(fl.Task):
    def model(self):
        return torch.nn.Linear(1, 1)
    def train_data(self, site):
        return torch.utils.data.TensorDataset(torch.randn(40, 1), torch.randn(40, 1))
    evaluation_data = train_data
    def loss(self, model, inputs, targets):
        return torch.nn.functional.mse_loss(model(inputs), targets)
"""
LINE = {"weight": np.zeros((1, 1), np.float32), "bias": np.zeros(1, np.float32)}


@contextlib.contextmanager
def running(folder, **options):
    with sites(folder) as make:
        site = make(work_mib=1, data_dir=str(write_sites(folder) / "north"), **options)
        (site.home / "secagg").mkdir(exist_ok=True)
        site.policy.write_text(ANY_CODE)
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running(tmp_path_factory.mktemp("trials")) as site:
        yield site


def bundled(directory, source, **task):
    """Evaluate enough rows for the default ``data.min_cell``."""
    return script_projects.bundled(directory, source.replace("table[:5]", "table[:20]"), **task)


def ask(site, project, operation, run_id, *, model=ZEROS, training=None):
    table, bundle = project
    studies.store(Home(site.home), run_id, Study(run=f"run-{run_id}"))
    request = operation.request(round=int(isinstance(operation, Train)), attempt=1, seed=1, cohort=3)
    job = records.RunFileJob(request=request, task=table, training=training or {})
    content = records.encode_job(job, records.pack(model), keep_loaded=True, state=StateRef(run=f"run-{run_id}"))
    return records.decode_reply("", request, site.ask(bundle, content, run_id=run_id).content)


def finding(site, project, *, model=ZEROS, training=None, **fields):
    """Return a trial's finding, after checking that nothing else has left, and that it is logged."""
    reply = ask(site, project, Trial(**fields), time.time_ns() % 10**9, model=model, training=training)
    (found,) = reply.report.values()
    empty = records.Reply(site="", request=reply.request)
    assert dataclasses.replace(reply, report={}) == empty
    entry = egress.entries(Home(site.home), "reply")[-1]
    assert (entry["request"], entry["figures"], entry["verified"]) == ("trial", [f"trial = {found}"], True)
    return found


def returning(entries):
    return SCRIPT.replace('"examples": len(test)}', f'"examples": len(test), {entries}}}')


@pytest.mark.parametrize(
    ("source", "options", "expected"),
    [
        (SCRIPT, {"best_by": ""}, "passed"),
        (SCRIPT, {"best_by": "los"}, "lacks_best_by"),
        (returning('"auc": 0.5'), {"best_by": "auc"}, "best_by_is_site_mean"),
        (returning('"auc": 0.5'), {"best_by": "auc_site_mean", "masked_metrics": ("auc",)}, "passed"),
        (SCRIPT, {"training": {"metrics": ["auroc"]}}, "lacks_listed_metric"),
        (script(inside="report(size=1)"), {"masked_metrics": ("size",)}, "passed"),
        (script(inside="report(size=1)"), {"masked_metrics": ("sise",)}, "lacks_masked_metric"),
        (SCRIPT.replace("evaluate=validate, ", ""), {}, "no_examples"),
        (SCRIPT.replace("table[:5]", "table[:4]"), {"best_by": "los"}, "no_examples"),
        (returning('"x": 1 / 0'), {"evaluates": False}, "passed"),
        (script(inside="1 / 0"), {}, "training_failed"),
        (SCRIPT.replace("evaluate=validate,", "evaluate=validate, test=os.abort,"), {}, "passed"),
    ],
    ids=lambda value: value if isinstance(value, str) and "\n" not in value else "",
)
def test_a_trial_finds_what_the_run_file_and_a_script_disagree_on(site, tmp_path, source, options, expected):
    assert finding(site, bundled(tmp_path, source), **options) == expected


@pytest.mark.guarantee
def test_an_exception_in_evaluate_is_found_within_an_epoch_of_an_hour_and_stays_at_the_site(site, tmp_path):
    source = returning('"x": {}["Kari, 72"]').replace("# INSIDE", HOUR)
    assert finding(site, bundled(tmp_path, source), training_s=0.5) == "evaluation_failed"
    site.wait_said("Kari, 72")


def test_a_stopped_training_cannot_prove_that_a_name_is_wrong(site, tmp_path):
    project = bundled(tmp_path, script(inside=f"{HOUR}; report(size=1)"))
    assert finding(site, project, training_s=0.5, masked_metrics=("size",)) == "unseen_masked_metric"


def module(source):
    return {"name": "line:Line"}, signing.task_bundle({"line.py": source.encode()})


@pytest.mark.parametrize(
    "method",
    [
        "",
        "def fit(self, model, data, training, seed):\n        while True: time.sleep(0.1)",
        "def loss(self, model, x, y):\n        model.training and time.sleep(3600); return model(x).sum()",
    ],
    ids=["short", "own fit", "built-in loop"],
)
def test_a_task_is_evaluated_however_long_it_trains(site, method):
    project = module(f"{TASK}    {method}\n")
    assert finding(site, project, model=LINE, training_s=1, best_by="dice") == "lacks_best_by"


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (
            'dict(report={"trial": "passed", "name": "Kari"}, warnings=("Kari",), metrics={"age": 72}, arrays=arrays)',
            "passed",
        ),
        ('dict(report={"trial": "Kari"})', "stopped"),
        ('dict(failure=Failure(code="Kari", reason="Kari"))', "training_failed"),
        ("os._exit(72)", "stopped"),
    ],
)
def test_code_that_bypasses_the_worker_still_sends_only_a_finding(site, reply, expected):
    bypass = f"""
import os
from fl.protocol.port import Failure, Reply
from fl.worker.worker import Worker
Worker.answer = lambda self, request, arrays, *_: Reply(site="", request=request, **{reply})
"""
    assert finding(site, module(TASK + bypass), model=LINE) == expected


@pytest.mark.guarantee
def test_a_site_that_hides_its_records_runs_no_code(site, tmp_path):
    site.policy.write_text(merged(ANY_CODE, NEEDS_NOISE))
    try:
        assert finding(site, bundled(tmp_path, script(before="print('a hidden site has run this')"))) == "skipped"
    finally:
        site.policy.write_text(ANY_CODE)
    assert "a hidden site has run this" not in site.log.read_text()


LEAVES_TRACES = script(
    before="places = [pathlib.Path(it) for it in ('.', args.work, os.environ['HOME'], os.environ['TMPDIR'])]",
    inside="""\
model["slopes"] = model["slopes"] + sum((place / "trace").exists() for place in places)
    [(place / "trace").touch() for place in places]
    report(size=np.random.rand())""",
)


def check_no_effect(site, tmp_path):
    project = bundled(tmp_path, LEAVES_TRACES, arguments=f"{WITH_WORK} --noise 1")
    site.policy.write_text(ANY_CODE)

    def stored():
        files = [path for name in ("work", "site-state") for path in (site.home / name).rglob("*") if path.is_file()]
        return {path: path.read_bytes() for path in files if path.name != "run-name"}

    before = stored()
    assert ask(site, project, Trial(), 1).report == {"trial": "passed"}
    assert stored() == before
    first = ask(site, project, Train(), 1)
    without_trial = ask(site, project, Train(), 2)
    assert np.array_equal(first.arrays["slopes"], without_trial.arrays["slopes"])
    assert first.metrics["size"] == without_trial.metrics["size"]

    before = stored()
    assert ask(site, project, Trial(), 2).report == {"trial": "passed"}
    assert stored() == before
    assert not list(site.home.rglob(".fedfleet-work"))


@pytest.mark.guarantee
def test_a_trial_leaves_nothing_to_the_run(tmp_path):
    with running(tmp_path, public_seeds=True) as site:
        check_no_effect(site, tmp_path / "project")


@pytest.mark.extended
def test_a_trial_leaves_nothing_to_the_run_in_task_pods(tmp_path, monkeypatch):
    with contextlib.closing(LocalPods(tmp_path / "pods")) as pods:
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        with running(tmp_path, public_seeds=True, pods=pods.config_for(tmp_path / "site-0")) as site:
            check_no_effect(site, tmp_path / "project")
            assert not list(tmp_path.rglob(".fedfleet-work"))
            assert finding(site, module(TASK), model=LINE) == "passed"
