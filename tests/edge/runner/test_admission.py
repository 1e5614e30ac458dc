"""A real runner decides which code runs and on which dataset, whatever the centre states."""

import dataclasses

import pytest

from edge.home import Home
from edge.owner.admission import admit
from edge.spool import studies
from fl.flower import records
from fl.flower.wire import bundles, messages
from fl.policy.loader import Policy
from fl.protocol.port import Request
from fl.protocol.study import Study
from server.flower.runs import PYPROJECT
from tests.support import egress
from tests.support.egress import entries
from tests.support.policies import STRICT, opened
from tests.support.probe_apps import app_of

pytestmark = pytest.mark.guarantee

APP = """
@app.train()
def train(message, context):
    return reply(message, data=context.node_config.get("data-dir", ""))
"""


def test_a_run_gets_only_a_dataset_that_its_project_may_use(make_site, tmp_path_factory):
    site, data = make_site(), tmp_path_factory.mktemp("datasets").resolve()
    home = Home(site.home)
    for name in ("heart", "lung", "secret"):
        (data / name).mkdir()
    home.datasets.write_text(
        f'[datasets.heart]\nprojects = ["cardio"]\npath = "{data}/heart"\n[datasets.lung]\npath = "{data}/lung"\n'
    )

    def ask(run_id, **study):
        studies.store(home, run_id, Study(**study))
        return site.ask(app_of(APP), run_id=run_id)

    assert ask(1, project="cardio", dataset="heart").content["answer"]["data"] == f"{data}/heart"
    assert ask(2, project="oncology", dataset="lung").content["answer"]["data"] == f"{data}/lung"
    for run_id, (project, dataset) in enumerate(
        [("oncology", "heart"), ("", "heart"), ("cardio", "secret"), ("cardio", "../secret"), ("cardio", "")], 3
    ):
        error = ask(run_id, project=project, dataset=dataset).error
        assert (error.code, "offers no" in error.reason, str(data) in error.reason) == (messages.REFUSED, True, False)

    assert "lost the run's description" in site.ask(app_of(APP), run_id=20).error.reason
    (data / "lung").rmdir()
    (data / "lung").symlink_to(data / "secret")
    assert "cannot be used" in ask(21, dataset="lung").error.reason
    assert [entry["outcome"] for entry in entries(home) if "outcome" in entry] == ["sent"] * 2 + ["refused"] * 7


def test_a_policy_without_approvals_runs_only_a_bundle_without_code_that_names_a_built_in_task(make_site):
    site = make_site()
    site.policy.write_text(STRICT.replace("enabled = true", "enabled = false"))
    files = {"pyproject.toml": PYPROJECT.encode()}

    def ask(task, files):
        request = Request(phase="initialise", round=0, attempt=1, seed=1)
        job = records.RunFileJob(request=request, task={"name": task}, training={})
        return site.ask(bundles.pack(files), records.encode_job(job, None))

    assert ask("digits", files).content.array_records
    assert "is not in apps.allow" in ask("fl.tasks.builtin.digits:Digits", files).error.reason
    assert "is not in apps.allow" in ask("digits", {**files, "torch.py": b"raise SystemExit"}).error.reason


@pytest.mark.parametrize(
    ("policy", "fields", "protection", "is_shared"),
    [
        ("", {}, "", True),
        ("", {}, '{"masked": false}', True),
        ("", None, "", False),
        ("", {"phase": "secagg", "stage": "mask"}, "", False),
        ("", {"options": {"privacy": {}}}, "", False),
        ("", {"phase": "measure"}, '{"masked": true}', False),
        ("", {"phase": "measure"}, '{"epsilon": 1.0}', False),
        ("", {}, "not JSON", False),
        ("secagg.required = true", {}, "", False),
        ("secagg.privacy_required = true", {}, "", False),
        ("privacy.required = true", {}, "", False),
        ("data.secagg_only = true", {}, "", False),
    ],
)
def test_admission_lets_the_fraction_leave_only_without_any_protection(tmp_path, policy, fields, protection, is_shared):
    home = egress.make_home(tmp_path, opened(policy))
    request = egress.request(protection=protection)
    if fields is not None:
        training = Request(phase="train", round=1, attempt=1, seed=1)
        job = records.RunFileJob(request=dataclasses.replace(training, **fields), task={"name": "digits"}, training={})
        request = dataclasses.replace(request, job=job, is_run_file=True)
    assert admit(home, home.site(), Policy.from_file(home.policy), request).shares_progress is is_shared
