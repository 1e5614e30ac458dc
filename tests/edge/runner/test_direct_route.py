"""A real runner receives messages from the inbox, keeps their contexts, and stops the tasks of cancelled messages."""

import contextlib
import os
import signal
import time
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from edge.home import Home
from edge.spool import studies
from edge.spool.datagrams import NotificationSocket, send
from fl.flower import records
from fl.flower.wire import bundles
from fl.link import envelope
from fl.protocol.port import Request
from fl.protocol.study import Study
from tests.support.egress import entries, findings
from tests.support.probe_apps import PROJECT, app_of
from tests.support.waiting import wait_until

COUNTS = app_of("""
import os, pathlib, time
@app.train()
def train(message, context):
    counter = context.state.setdefault("counter", ConfigRecord({"n": 0}))
    counter["n"] += 1
    if "mark" in message.content["question"]:
        pathlib.Path(message.content["question"]["mark"]).write_text(str(os.getpid()))
        time.sleep(100)
    return reply(message, n=counter["n"], context=repr([
        context.run_id, context.node_id, context.series_id, context.run_config, sorted(context.node_config.items())
    ]))
""")


def question(**values):
    return RecordDict({"question": ConfigRecord(values)})


def count(site, run_id):
    return site.ask(COUNTS, run_id=run_id).content["answer"]["n"]


def pid_in(mark):
    wait_until(lambda: mark.exists() and mark.read_text())
    return int(mark.read_text())


def has_exited(pid):
    return not Path(f"/proc/{pid}").exists()


def test_the_context_has_the_runs_overrides_and_the_sites_node_config(site):
    found = site.ask(COUNTS, run_id=31, overrides={"offset": 5}).content["answer"]["context"]
    assert found == repr([31, 7, 31, {"offset": 5}, [("num-partitions", 1), ("partition-id", 0), ("site", "probe")]])
    error = site.ask(COUNTS, run_id=32, overrides={"other": 5}).error
    assert (error.code, "Key 'other' is not present" in error.reason) == (7, True)


@pytest.mark.parametrize("state_id", ["", "resumable"])
def test_a_cancelled_message_stops_its_task_and_leaves_no_trace(make_site, tmp_path, state_id):
    site = make_site().unconfine()
    home = Home(site.home)
    studies.store(home, 33, Study(state_id=state_id))
    assert count(site, 33) == 1
    message_id = site.deliver(COUNTS, question(mark=str(tmp_path / "pid")), run_id=33)
    pid = pid_in(tmp_path / "pid")
    site.node.inbox.cancel(message_id)
    wait_until(lambda: has_exited(pid))
    assert count(site, 33) == 2
    assert (len(entries(home)), findings(home), site.node.has_reply()) == (2, [], False)
    assert "was cancelled by the centre" in (site.home / "tasks.log").read_text()


def test_an_import_continues_when_its_message_is_cancelled(unconfined_site, tmp_path):
    site = unconfined_site
    mark, go = tmp_path / "pid", tmp_path / "go"
    app = app_of(f"""
import os, time
open({str(mark)!r}, "a").write(str(os.getpid()))
while not os.path.exists({str(go)!r}):
    time.sleep(0.01)
@app.train()
def train(message, context):
    return reply(message, zygote=os.getppid())
""")
    message_id = site.deliver(app)
    pid = pid_in(mark)
    site.node.inbox.cancel(message_id)
    time.sleep(0.5)  # lets the runner notice; the outcome must be the same if it does not
    go.touch()
    assert site.ask(app).content["answer"]["zygote"] == pid


@pytest.mark.parametrize("object_id", ["folder", "repeated", "of other content"])
def test_objects_that_admission_and_the_task_could_read_differently_are_refused(site, object_id):
    message = site.node.pack(COUNTS)
    inline_id, content = next(item for item in message.objects.items() if item[1].startswith(b"ConfigRecord"))
    name = {"repeated": inline_id, "of other content": "a" * 64}.get(object_id, object_id)
    file = envelope.write_objects([(name, content)], lambda digest: site.home / "files" / (digest or "x"))
    message.object_file.CopyFrom(file.reference)
    site.node.put(message)
    assert "the message could not be received: an object" in site.node.take().error.reason


def test_the_runner_asks_the_link_for_an_object_file_and_reports_a_failed_download(site):
    content = question(x=1)
    content["weights"] = ArrayRecord([np.arange(100_000)])
    with contextlib.closing(NotificationSocket(site.home / "link.sock")) as link:
        for arrives in (True, False):
            message = site.node.pack(COUNTS, content, run_id=34)
            digest = message.object_file.digest
            away = (site.home / "files" / digest).rename(site.home / "away")
            wanted = {"wanted": digest, "message": site.node.put(message)}
            wait_until(lambda: wanted in link.receive())  # noqa: B023
            if arrives:
                away.rename(site.home / "files" / digest)
                assert site.node.take().content["answer"]["n"] == 1
            else:
                send(site.home / "runner.sock", {"missing": digest, "reason": "the run has ended"})
                assert site.node.take().error.reason == "the message could not be received: the run has ended"


KILLS_ITSELF = """
import importlib, os, pathlib, runpy, signal
module, owner, name, when = {step!r}
owner = getattr(importlib.import_module(module), owner)
real, trigger = getattr(owner, name), pathlib.Path({trigger!r})
def step(*arguments):
    if when == "after":
        result = real(*arguments)
    if trigger.exists():
        trigger.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    return result if when == "after" else real(*arguments)
setattr(owner, name, step)
runpy.run_module("edge.runner", run_name="__main__")
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("step", "outcomes"),
    [
        (("edge.runner.egress_record", "EgressRecord", "log_reply", "before"), ["error"]),
        (("edge.runner.egress_record", "EgressRecord", "log_reply", "after"), ["sent", "error"]),
        (("edge.spool.inbox", "Inbox", "store_context", "before"), ["sent"]),
        (("edge.spool.inbox", "Inbox", "answer", "before"), ["sent"]),
        (("edge.spool.inbox", "Inbox", "answer", "after"), ["sent"]),
    ],
)
def test_a_crash_at_any_step_gives_one_logged_reply_and_the_matching_context(make_site, tmp_path, step, outcomes):
    site, trigger = make_site(start=False), tmp_path / "trigger"
    site.start(script=KILLS_ITSELF.format(step=step, trigger=str(trigger)))
    assert count(site, 35) == 1
    site.wait_said("answered by app")
    trigger.touch()
    site.deliver(COUNTS, run_id=35)
    site.restart()
    is_lost = outcomes[-1] == "error"
    assert site.node.take().has_error() == is_lost
    assert count(site, 35) == (2 if is_lost else 3)
    assert [entry["outcome"] for entry in entries(Home(site.home))] == ["sent", *outcomes, "sent"]
    assert not site.node.has_reply()


RUN_FILE = bundles.pack({"pyproject.toml": PROJECT.replace("probe_app:app", "fl.flower.client_app:app").encode()})


def task_process(site, run_id, name="digits"):
    """Evaluate a model, and return the task processes that exist afterwards."""
    request = Request(phase="evaluate", round=1, attempt=0, seed=1)
    job = records.RunFileJob(request=request, task={"name": name, "network": "linear"}, training={})
    model = records.pack({"1.weight": np.zeros((10, 64), np.float32), "1.bias": np.zeros(10, np.float32)})
    reply = site.ask(RUN_FILE, records.encode_job(job, model), run_id=run_id, kind="evaluate")
    assert records.decode_reply("", request, reply.content).failure is None
    return site.children(site.zygote())


@pytest.mark.extended
def test_only_built_in_tasks_of_one_run_share_a_process_until_the_run_ends(make_site):
    site = make_site()
    (first,) = task_process(site, 41)
    assert task_process(site, 41) == [first]
    (second,) = set(task_process(site, 42)) - {first}
    assert not has_exited(first)
    site.node.inbox.end_run(41)
    wait_until(lambda: has_exited(first))
    os.kill(second, signal.SIGKILL)
    wait_until(lambda: has_exited(second))
    (third,) = task_process(site, 42)
    built_in = site.zygote()  # custom code gets another
    by_path = [task_process(site, 42, "fl.tasks.builtin.digits:Digits") for _ in range(2)]
    assert third not in by_path[0]
    assert not set(by_path[0]) & set(by_path[1])
    task_process(site, 42)
    (last,) = site.children(built_in)
    site.node.inbox.end_run(42)
    wait_until(lambda: has_exited(last))
