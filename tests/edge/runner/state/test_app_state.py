"""A real runner keeps a resumable app's ``context.state``, and answers a repeated request from its stored reply."""

import itertools
import os
import re
import shutil
import signal
import stat
import time

import pytest
from flwr.app import ConfigRecord, RecordDict

from edge.home import Home
from edge.owner.approvals import decisions, store
from edge.runner.state.app_state_store import MAX_REPLIES, RETAINED_S
from edge.spool import studies
from fl.policy.loader import Policy
from fl.protocol.study import Study
from tests.support.egress import entries, findings
from tests.support.policies import OPEN, opened
from tests.support.probe_apps import app_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.guarantee

APP = """
import os, pathlib, time

@app.train()
def train(message, context):
    asked = message.content["question"]
    with open("calls", "a") as file:
        file.write("x")
    count = context.state["kept"]["count"] + 1 if "kept" in context.state else 1
    if not asked.get("stateless"):
        context.state["kept"] = ConfigRecord({"count": count, "padding": bytes(asked.get("bytes", 0))})
    if "needs" in asked and not os.path.exists(asked["needs"]):
        raise ValueError("row 17")
    if "signal" in asked and not os.path.exists(asked["signal"]):
        pathlib.Path(asked["signal"]).touch()
        time.sleep(60)
    return reply(message, count=count, calls=os.path.getsize("calls"), noise=os.urandom(asked.get("noise", 8)))
"""
RUN_IDS = itertools.count(100)


class Run:
    """A run at the centre, which gets a new Flower run id when it is resumed."""

    def __init__(self, site, app=APP, **study):
        self.site, self.app = site, app_of(app)
        self.study = Study(**{"state_id": os.urandom(8).hex()} | study)
        self.resume()

    def resume(self):
        self.run_id = next(RUN_IDS)
        studies.store(Home(self.site.home), self.run_id, self.study)

    def deliver(self, created_at=None, records=None, **question):
        self.created_at = created_at or time.time()
        content = RecordDict({"question": ConfigRecord(question), **(records or {})})
        self.site.deliver(self.app, content, run_id=self.run_id, created_at=self.created_at)

    def ask(self, *arguments, **question):
        self.deliver(*arguments, **question)
        reply = self.site.node.take()
        return reply.error.reason if reply.has_error() else dict(reply.content["answer"])


def restart(site):
    """Kill the runner and empty the inbox, as a restart of the whole site does."""
    os.kill(site.children()[0], signal.SIGKILL)
    site.process.wait(20)
    for name in ("inbox", "runner"):
        shutil.rmtree(site.home / name, ignore_errors=True)
    site.start()


def test_state_and_files_survive_a_resume_and_a_repeated_request_does_not_run_the_app(site):
    run = Run(site)
    assert run.ask()["count"] == 1
    second, logged = run.ask(noise=100_000), len(entries(Home(site.home)))
    run.resume()
    assert run.ask(run.created_at, noise=100_000) == second
    assert [entry["outcome"] for entry in entries(Home(site.home))[logged:]] == ["sent"]
    third = run.ask()
    assert (third["count"], third["calls"]) == (3, 3)
    assert run.ask(run.created_at, other="content")["count"] == 4
    assert findings(Home(site.home)) == []
    assert {stat.S_IMODE(path.stat().st_mode) for path in (site.home / "app-state").rglob("*")} == {0o600, 0o700}


def test_a_reply_names_the_origin_of_the_state_which_changes_only_if_the_state_is_lost(site, tmp_path):
    def stated(*arguments, **question):
        run.deliver(*arguments, **question)
        wait_until(site.node.has_reply, 60, "no reply came")
        found = site.node.inbox.replies()[0].app_state
        site.node.take()
        return found.origin, found.is_empty

    run, heads = Run(site), set(site.home.glob("app-state/*/head.json"))
    origin, is_empty = stated(stateless=True)
    assert is_empty
    assert stated(needs=str(tmp_path / "data")) == (origin, False)  # an error reply
    run.resume()
    assert [stated(), stated(run.created_at)] == [(origin, False)] * 2
    (head,) = set(site.home.glob("app-state/*/head.json")) - heads
    shutil.rmtree(head.parent)
    assert stated()[0] not in ("", origin)


def test_a_request_that_failed_is_computed_again_from_the_state_before_it(site, tmp_path):
    run, needs = Run(site), str(tmp_path / "data")
    run.ask()
    assert "ValueError" in run.ask(needs=needs)
    assert "ValueError" in run.ask(run.created_at, needs=needs)
    (tmp_path / "data").touch()
    fixed = run.ask(run.created_at, needs=needs)
    assert (fixed["count"], run.ask(run.created_at, needs=needs)) == (2, fixed)
    assert "ValueError" in run.ask(needs=needs + "-2")
    assert run.ask()["count"] == 4  # as in Flower, an exception does not undo changes to the state


def test_a_run_without_a_state_id_keeps_its_state_only_for_one_flower_run(site):
    run = Run(site, state_id="")
    assert [run.ask(1e10)["count"], run.ask(1e10 + 1)["count"]] == [1, 2]
    run.resume()
    assert run.ask()["count"] == 1


def test_a_state_id_does_not_reach_the_state_of_another_app_project_or_dataset(site):
    run = Run(site)
    first = run.ask()
    for other in ({"app": APP + "# other\n"}, {"project": "other"}, {"dataset": "default"}):
        found = Run(site, state_id=run.study.state_id, **other).ask(run.created_at)
        assert (found["count"], found["calls"]) == (1, 1)
        assert found["noise"] != first["noise"]


def test_an_approval_applies_to_the_resumed_run(site):
    run, home = Run(site, project="approved"), Home(site.home)
    site.policy.write_text(opened("[approvals]\nenabled = true\nevery_study = true\n"))
    try:
        study_id = re.search(r"study ([0-9a-f]{12})", run.ask())[1]
        decisions.approve(
            home, Policy.from_file(home.policy), store.find(home, study_id), "2999-01-01", accept_risk=True
        )
        assert run.ask()["count"] == 1
        run.resume()
        assert run.ask()["count"] == 2
    finally:
        site.policy.write_text(OPEN)


def test_a_repeated_request_is_refused_if_the_owner_no_longer_admits_it(site):
    run = Run(site)
    run.ask()
    site.policy.write_text(opened("[apps]\nallow = []\n"))
    try:
        assert "apps.allow" in run.ask(run.created_at)
    finally:
        site.policy.write_text(OPEN)


def test_a_request_whose_reply_was_dropped_is_refused_unless_the_app_has_no_state(site):
    for is_stateless in (False, True):
        run = Run(site)
        run.ask(stateless=is_stateless)
        first = run.created_at
        for _ in range(MAX_REPLIES):
            run.ask(stateless=is_stateless)
        found = run.ask(first, stateless=is_stateless)
        assert found["count"] == 1 if is_stateless else "no longer has its reply" in found


def test_a_redone_secure_round_trains_from_the_state_before_it_and_stores_no_secrets(site):
    app = APP.replace("    count =", '    context.state["secagg"] = ConfigRecord({"answer": b"SHARES"})\n    count =')
    run, before = Run(site, app), set((site.home / "app-state").rglob("*"))

    def mask(step, attempt):
        return run.ask(records={"fedfleet.secagg": ConfigRecord({"stage": "mask", "step": step, "attempt": attempt})})

    assert [mask("a", 1)["count"], mask("b", 1)["count"]] == [1, 2]
    run.resume()
    assert [mask("b", 2)["count"], mask("b", 3)["count"], mask("c", 1)["count"]] == [2, 2, 3]
    files = [path for path in set((site.home / "app-state").rglob("*")) - before if path.is_file()]
    assert sorted(path.name[:5] for path in files) == ["head.", "state", "state"]
    assert not any(b"SHARES" in path.read_bytes() for path in files)


def test_a_site_that_is_killed_applies_each_request_once(make_site, tmp_path):
    site = make_site().unconfine()
    run, signal_file = Run(site), tmp_path / "training"
    first = run.ask()
    restart(site)
    assert run.ask(run.created_at) == first
    run.deliver(signal=str(signal_file))
    wait_until(signal_file.exists, 60, "the app did not start")
    restart(site)
    assert run.ask(run.created_at, signal=str(signal_file))["count"] == 2
    assert run.ask()["count"] == 3


def test_expired_or_damaged_state_fails_the_request(make_site):
    site = make_site()
    expired = Run(site)
    expired.ask()
    (head,) = (site.home / "app-state").glob("*/head.json")
    os.utime(head, (0, time.time() - RETAINED_S - 1))
    restart(site)
    assert "has deleted the run's context.state" in expired.ask()
    assert [path.name for path in head.parent.iterdir()] == ["head.json"]

    damaged = Run(site)
    damaged.ask()
    (state,) = (site.home / "app-state").glob("*/state-*")
    state.write_bytes(b"")
    assert "is damaged" in damaged.ask()


def test_state_beyond_the_owners_limit_fails_the_request_and_changes_nothing(make_site):
    run = Run(make_site(app_state_mib=1))
    assert run.ask()["count"] == 1
    assert "cannot store context.state: its limit app_state_mib = 1 is reached" in run.ask(bytes=2 << 20)
    assert run.ask()["count"] == 2
    assert run.ask(noise=2 << 20)["count"] == 3  # a reply beyond the limit is sent, but not stored
    assert "no longer has its reply" in run.ask(run.created_at, noise=2 << 20)
