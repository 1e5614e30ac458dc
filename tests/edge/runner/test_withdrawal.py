"""A real runner ends a task whose access is withdrawn, and sends no result of it."""

import contextlib
import itertools
import shutil
import subprocess
from pathlib import Path

import pytest
from flwr.proto.message_pb2 import Message

from edge.home import Home
from edge.owner.egress import site_pause
from edge.owner.egress.reader import Reader
from edge.owner.permits import store
from fl.flower.wire import messages
from tests.support.local_pods import LocalPods
from tests.support.permits import decide, declare
from tests.support.probe_apps import app_of
from tests.support.waiting import wait_until

POLICY = 'version = 3\napprovals.enabled = true\napps.allow = []\napps.confinement = "off"\n'
APP = app_of("""
import os, pathlib, time
@app.train()
def train(message, context):
    folder = pathlib.Path(context.node_config["data-dir"] + "-marks")
    (folder / f"started.{os.getpid()}").touch()
    while (folder / "hold").exists():
        time.sleep(0.05)
    return reply(message, total=4711)
""")
WITHDRAWALS = {
    "revoked": lambda home: decide(home, "revoke"),
    "rejected": lambda home: decide(home, "reject"),
    "offers no default dataset": lambda home: home.datasets.write_text("[datasets]\n"),
    "paused": site_pause.pause,
}
_run_ids = itertools.count(1)


class Approved:
    """A site with a new dataset, and an approved app that waits while ``marks`` has the file ``hold``."""

    def __init__(self, site):
        self.site = site
        self.home = Home(site.home)
        self.run_id = next(_run_ids)
        site_pause.resume(self.home)
        shutil.rmtree(self.home.approvals, ignore_errors=True)
        site.policy.write_text(POLICY)
        data = declare(self.home, f"data-{self.run_id}")
        (data / "table.csv").touch()
        self.marks = Path(f"{data}-marks")
        self.marks.mkdir()
        assert "approval" in site.ask(APP, run_id=self.run_id).error.reason
        decide(self.home, "approve")

    def start(self):
        (self.marks / "hold").touch()
        self.site.deliver(APP, run_id=self.run_id)
        wait_until(lambda: list(self.marks.glob("started.*")), 120)
        return Path("/proc", next(self.marks.glob("started.*")).suffix[1:])

    def outcomes(self):
        return [
            entry["outcome"] for entry in Reader(self.home.egress).forward() if entry.get("run_id") == str(self.run_id)
        ][1:]


def check_withdrawal(site, reason):
    study = Approved(site)
    process = study.start()
    WITHDRAWALS[reason](study.home)
    reply = site.node.take()
    error = reply.error
    assert (error.code, reason in error.reason) == (messages.REFUSED, True)
    wait_until(lambda: not process.exists())
    assert study.outcomes() == ["stopped", "refused"]
    assert store.permitted_error(study.home, reply.metadata.reply_to_message_id) == reply.object_id


@pytest.mark.guarantee
@pytest.mark.parametrize("reason", WITHDRAWALS)
def test_a_withdrawal_ends_the_running_task(site, reason):
    check_withdrawal(site, reason)


@pytest.mark.extended
def test_a_withdrawal_deletes_the_tasks_pod(make_site, tmp_path, monkeypatch):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    with contextlib.closing(LocalPods(tmp_path / "cluster")) as pods:
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        volumes = [{"name": "data", "hostPath": {"path": str(tmp_path)}}]
        site = make_site(pods=pods.config_for(tmp_path / "site-0", volumes=volumes, mounts={"data": str(tmp_path)}))
        (site.home / "secagg").mkdir()
        check_withdrawal(site, "revoked")
        assert (len(pods.created), pods.pods) == (1, {})


def test_a_task_that_is_rejected_during_its_download_never_starts(site):
    study = Approved(site)
    message = site.node.pack(APP, run_id=study.run_id)
    head = Message.FromString(message.head)
    head.metadata.group_id = messages.with_file(head.metadata.group_id, "a" * 64)
    message.head = head.SerializeToString()
    wait_until(lambda: not (site.work / "task.json").exists())
    site.node.put(message)
    wait_until((site.work / "received.parcel").exists)
    decide(study.home, "reject")
    (study.home.files / ("a" * 64)).touch()
    assert "rejected" in site.node.take().error.reason
    assert (study.outcomes(), list(study.marks.iterdir())) == (["not_started", "refused"], [])


@pytest.mark.parametrize(("file", "is_revoked"), [("policy.toml", False), ("datasets.toml", True)])
def test_a_result_waits_while_an_owners_file_is_invalid(site, file, is_revoked):
    study = Approved(site)
    study.start()
    text = (site.home / file).read_text()
    (site.home / file).write_text(text + "oops")
    (study.marks / "hold").unlink()
    site.wait_said(f"the task waits: this site's {Path(file).stem} file")
    assert (site.node.has_reply(), study.outcomes()) == (False, [])
    if is_revoked:
        decide(study.home, "revoke")
        assert "revoked" in site.node.take().error.reason
        assert study.outcomes() == ["discarded", "refused"]
        return
    (site.home / file).write_text(text + "limits.mib_per_day = 500\n")
    reply = site.node.take()
    assert reply.content["answer"]["total"] == 4711
    permit = store.read(study.home, store.path_of(study.home, reply.metadata.reply_to_message_id))
    assert permit.check(study.home, study.home.site()).is_allowed
