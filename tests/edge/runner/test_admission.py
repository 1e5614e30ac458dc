"""A real runner decides which code runs and on which dataset, whatever the centre states."""

import pytest

from edge.home import Home
from edge.spool import studies
from fl.flower import records
from fl.flower.wire import messages
from fl.policy.templates import SAFE_POLICY
from fl.protocol.port import Request
from fl.protocol.study import Study
from server.flower import fab
from server.flower.runs import PYPROJECT
from tests.support.egress import entries
from tests.support.supernode import app_of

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


def test_the_safe_policy_runs_only_a_bundle_without_code_that_names_a_built_in_task(make_site):
    site = make_site()
    site.policy.write_text(SAFE_POLICY)
    files = {"pyproject.toml": PYPROJECT.encode()}

    def ask(task, files):
        request = Request(phase="initialise", round=0, attempt=1, seed=1)
        job = records.Job(request=request, task={"name": task}, training={})
        return site.ask(fab.from_files(files), records.encode_job(job, None))

    assert ask("digits", files).content.array_records
    assert "is not in apps.allow" in ask("fl.tasks.builtin.digits:Digits", files).error.reason
    assert "is not in apps.allow" in ask("digits", {**files, "torch.py": b"raise SystemExit"}).error.reason
