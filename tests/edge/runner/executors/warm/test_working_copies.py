"""A project caches a table in its working directory, under a real runner and in a real task pod agent."""

import json

import pytest

from edge.home import Home
from edge.owner.approvals import store
from edge.runner.executors.interface import Execution
from edge.runner.task.run_step import RunStep
from edge.spool.datagrams import send
from fl import cli
from fl.flower import records, signing
from fl.projects import manifest
from fl.protocol.operations import Ping
from tests.edge.runner.executors.pods.test_pod_datasets import cluster  # noqa: F401
from tests.edge.runner.executors.pods.test_pods import write_message
from tests.edge.runner.test_requirements import pods  # noqa: F401
from tests.support import approvals
from tests.support.probe_apps import app_of
from tests.support.waiting import wait_until

SOURCE = b"""
import dataclasses, pathlib
import fl

pathlib.Path("cache").mkdir(exist_ok=True)
pathlib.Path("cache/table.csv").write_text("Kari,72")
pathlib.Path("cache").chmod(0o500)

@dataclasses.dataclass(frozen=True)
class Caching(fl.Task):
    model = train_data = evaluation_data = lambda *_: None
"""
BUNDLE = signing.task_bundle({"lab.py": SOURCE, manifest.FILE: manifest.Manifest(files=("lab.py",)).encode()})
JOB = records.RunFileJob(request=Ping().request(round=0, attempt=1, seed=1), task={"name": "lab:Caching"}, training={})
ENDLESS = """
import pathlib, time
@app.train()
def train(message, context):
    pathlib.Path("started").touch()
    time.sleep(600)
"""


@pytest.fixture
def site(make_site):
    return make_site()


@pytest.fixture
def fl(site, capsys):
    def run(*arguments):
        capsys.readouterr()
        assert cli.run(["site", *arguments, "--home", str(site.home)]) == 0
        return capsys.readouterr().out

    return run


def ask(site, run_id):
    site.ask(BUNDLE, records.encode_job(JOB, None), run_id=run_id)


def tables(site):
    return list(site.work.glob("apps/*/cache/table.csv"))


def listed(fl):
    return {row["run"]: row["kind"] for row in json.loads(fl("state", "list", "--json"))}


@pytest.mark.parametrize("misses_end", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_copy_is_listed_until_its_run_ends_even_while_another_task_runs(site, fl, misses_end):
    def end(run_id):
        if misses_end:
            send(site.home / "runner.sock", {"quiet_run": run_id, "continues": False, "has_ended": True})
        else:
            site.node.inbox.end_run(run_id)
        wait_until(lambda: str(run_id) not in listed(fl))

    for run_id in (1, 2):
        ask(site, run_id)
    assert listed(fl) == {"1": "working copy", "2": "working copy"}
    assert len(json.loads(fl("state", "list", "--json"))) == 2
    end(1)
    assert len(tables(site)) == 1
    site.deliver(app_of(ENDLESS))
    wait_until(lambda: list(site.home.glob("runs/*/started")))
    end(2)
    assert not tables(site)


@pytest.mark.parametrize(
    "withdrawal", ["dataset", *(pytest.param(name, marks=pytest.mark.extended) for name in ("approval", "pause"))]
)
def test_a_copy_is_deleted_on_request_and_after_a_withdrawal(site, fl, tmp_path, withdrawal):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/patients.csv").write_text("age\n" + "72\n" * 30)
    site.policy.write_text(approvals.POLICY + "[apps]\nallow = []\n")
    fl("dataset", "add", "default", str(tmp_path / "data"), "--columns", "age")
    ask(site, 1)
    (study,) = store.entries(Home(site.home))
    fl("study", "approve", study.id, "--until", "2999-01-01", "--accept-risk")
    ask(site, 1)
    fl("state", "delete", "1")
    assert not tables(site)
    ask(site, 1)
    assert tables(site)

    if withdrawal == "dataset":
        fl("dataset", "remove", "default")
    elif withdrawal == "pause":
        fl("pause")
    else:
        fl("study", "revoke", study.id, "--reason", "consent")
    wait_until(lambda: not listed(fl))
    assert not tables(site)


@pytest.mark.extended
def test_a_task_pod_deletes_the_copy_of_a_run_that_kept_no_process(pods, cluster, tmp_path):  # noqa: F811
    executor, app, received = pods(BUNDLE)
    write_message(received, app.digest, content=records.encode_job(JOB, None))
    for run, delete in (("a", executor.release), ("b", executor.delete_working_copy)):
        executor.run(
            Execution(app.for_job(JOB), received, tmp_path / "answered", beat=lambda: None, step=RunStep(run=run))
        )
        executor.settle()
        (table,) = cluster.folder.rglob("table.csv")
        delete(run=run)
        wait_until(lambda table=table: not table.exists())
