"""A run has the same condition in the commands, the API, the dashboard, the report, notifications and ``/metrics``."""

import contextlib
import dataclasses
import html
import json
import math
import os
import re
import shutil
import socket
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import select, update

from fl.config import load
from fl.errors import RunError
from fl.journal import events, live
from fl.journal.event_log import Journal
from fl.report.condition import LEVELS
from fl.report.facts.gather import gather
from fl.report.render.page import render
from server import journals, web
from server.client import Client
from server.client.client import Event
from server.commands import status
from server.commands.run import run_client, run_list
from server.home import Home
from server.notifications.conditions import current_conditions
from server.notifications.outbox import Outbox
from server.scheduler.ingest import ingest_all
from server.scheduler.states import ACTIVE, TRANSITIONS
from server.scheduler.stored_wait import StoredWait
from server.scheduler.transitions import CONTROLLER_ACTOR
from server.settings.notify import NotifyConfig
from server.store import audit
from server.store.tables import Round, RoundReply, Run
from server.views.run import flower_cli
from tests.support import backfills, control_planes

SITES = ("berlin", "lyon", "oslo")
NO_COLUMN = "data.csv has no column age"
EMAIL = {"to": ["night@example.org"], "sender": "fl@example.org", "server": "127.0.0.1:1", "encryption": "none"}


@dataclasses.dataclass(frozen=True)
class Case:
    state: str
    label: str
    level: str
    notified: str = ""
    """The kind of notification."""
    failing: tuple = ()
    loss: float = 0.5
    wait: str = ""
    is_in_journal: bool = True
    """Whether a report can know the condition; otherwise it is only the scheduler's."""


CASES = {
    "scheduled": Case("queued", "scheduled", "idle", is_in_journal=False),
    "queued": Case("queued", "queued", "idle", is_in_journal=False),
    "starting": Case("starting", "starting", "good"),
    "running": Case("running", "running", "good"),
    "running_without_sites": Case("running", "running without oslo", "warn", failing=("oslo",)),
    "retrying": Case("running", "retrying", "warn", is_in_journal=False),
    "running_slowly": Case("running", "running slowly", "warn", is_in_journal=False),
    "waiting_for_sites": Case("queued", "waiting for sites", "warn", "run.waits", wait="sites"),
    "waiting_for_space": Case("interrupted", "waiting for space", "warn", "run.waits", is_in_journal=False),
    "waiting_for_approval": Case("queued", "waiting for approval", "warn", "run.waits", wait="approval"),
    "waiting_for_hours": Case("queued", "waiting for hours", "idle", wait="training_window"),
    "interrupted": Case("interrupted", "interrupted", "warn"),
    "pausing": Case("pausing", "pausing", "idle", is_in_journal=False),
    "paused": Case("paused", "paused", "idle", is_in_journal=False),
    "stopping": Case("stopping", "stopping", "idle", is_in_journal=False),
    "stopped": Case("stopped", "stopped", "idle", "run.ended"),
    "failed": Case("failed", "failed", "bad", "run.failed"),
    "completed": Case("completed", "completed", "good", "run.ended"),
    "completed_without_sites": Case("completed", "completed without oslo", "warn", "run.ended", failing=("oslo",)),
    "completed_with_warnings": Case("completed", "completed with invalid loss", "warn", "run.ended", loss=math.nan),
}
NAMES = {condition: f"run-{number:02}" for number, condition in enumerate(CASES)}
END_ACTIONS = {"completed": "run.complete", "failed": "run.fail", "stopped": "run.ended"}


def config_of(name):
    return {"run": {"name": name, "rounds": 2, "seed": 1}, "task": {"name": "digits"}, "round": {"sites": list(SITES)}}


PLAN = {"seed": 1, "online": 3, "cohort": SITES, "wanted": 3, "quorum": 1, "deadline_s": 60.0, "model_digest": "d"}


def write_round(journal, number, case):
    one, survivors = {"round": number, "attempt": 1}, tuple(site for site in SITES if site not in case.failing)
    journal.append(events.RoundOpened(**one, **PLAN))
    for site in case.failing:
        failure = {"phase": "train", "code": "task_failed", "reason": NO_COLUMN}
        journal.append(events.ReplyFailed(**one, **failure, site=site, waited_s=1.0))
    for site in survivors:
        update = {"digest": "x", "num_examples": 9, "size_bytes": 9, "metrics": {}, "report": {}}
        journal.append(events.UpdateLanded(**one, **update, site=site, waited_s=1.0))
    journal.append(events.RoundClosed(**one, because="all", survivors=survivors, missing=case.failing))
    result = {"state_digests": {}, "num_examples": 9, "metrics": {"loss": case.loss}, "fold_s": 0.1}
    journal.append(events.RoundCommitted(round=number, model_digest="m", **result))


def add_run(control_plane, name, journal, **columns):
    """Store a run and ingest its journal, as the scheduler does."""
    with control_plane.store.write() as session:
        run = control_planes.a_run(name, title=name, config=json.dumps(config_of(name)), rounds_done=0, **columns)
        session.add(run)
        if action := END_ACTIONS.get(run.state):
            audit.append(session, CONTROLLER_ACTOR, action, name, after={"state": run.state})
    ingest_all(control_plane.store, run, journal.directory)


def new_journal(control_plane, name):
    (control_plane.folder / "home" / "runs").mkdir(exist_ok=True)
    return Journal.create(control_plane.folder / "home" / "runs" / name, config_of(name), durable=False)


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """A centre with one run in each condition."""
    control_plane, now_s = control_planes.create(tmp_path_factory.mktemp("centre")), time.time()
    web.install(control_plane.app)
    with control_plane.store.write() as session:
        session.add_all(control_planes.a_site(site, seen_s=now_s + 3600) for site in SITES)
    outbox = Outbox(control_plane.store, [recipient := load(NotifyConfig, {"email": EMAIL, "run_waits_minutes": 1})])
    with contextlib.ExitStack() as stack:
        stack.callback(control_plane.store.close)
        for condition, case in CASES.items():
            journal, columns = stack.enter_context(new_journal(control_plane, NAMES[condition])), {"state": case.state}
            if condition not in ("scheduled", "queued", "starting"):
                journal.append(events.RunStarted(pid=os.getpid(), host=socket.gethostname()))
                for number in (1, 2) if case.state == "completed" else (1,):
                    write_round(journal, number, case)
            if condition in ("retrying", "running_slowly"):
                journal.append(events.RoundOpened(round=2, attempt=1, **PLAN))
                columns["changed_s"] = now_s - 600
            if condition == "retrying":
                journal.append(events.RoundAbandoned(round=2, attempt=1, because="too few", landed=0, quorum=1))
            if case.state in END_ACTIONS:
                journal.append(events.RunEnded(status=case.state, reason="a reason"))
            if case.wait:
                times = {"since_s": now_s - 600, "until_s": now_s + 3600}
                journal.append(
                    events.RunSuspended(cause=case.wait, reasons={"oslo": ""}, opens_s={}, needed=1, **times)
                )
                columns["wait"] = StoredWait(cause=case.wait, sites=("oslo",), num_sites=1, **times).to_json()
            if condition == "waiting_for_space":
                live.mark_full(journal.directory, now_s - 600)
            if case.state != "running":
                journal.close()
            add_run(
                control_plane, NAMES[condition], journal, start_s=(now_s + 3600) * (condition == "scheduled"), **columns
            )
        with control_plane.store.write() as session:
            session.execute(update(Round).where(Round.state == "open").values(opened_s=now_s - 600))
            session.execute(update(RoundReply).where(RoundReply.outcome == "asked").values(at_s=now_s - 600))
        outbox.collect()
        with control_plane.store.read() as session:
            found = list(current_conditions(session, time.time()))
        outbox.collect_conditions(found)
        transport = control_plane.client()._transport
        client = stack.enter_context(Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=transport))
        client.control_plane, client.web = control_plane, control_plane.client()
        client.notifications = outbox.due(recipient.name)
        client.overview, client.listed = client.status(), client.runs()
        client.pages = {path: client.web.get(path).text for path in ("/", "/runs")}
        families = {one.name: one for one in text_string_to_metric_families(client.web.get("/metrics").text)}
        client.series = [sample.labels for sample in families["fedfleet_run_condition"].samples]
        yield client


def badges(page):
    """Return the level and label of each badge on a dashboard page."""
    return [(level, html.unescape(label)) for level, label in re.findall(r'class="state l-(\w+)">([^<]*)<', page)]


def row_of(page, name):
    """Return the table rows of a dashboard page that link to a run."""
    return "".join(row for row in re.split("<tr", page) if f'href="/runs/{name}"' in row.partition("</tr")[0])


def test_every_state_and_condition_has_a_case():
    assert {condition: case.level for condition, case in CASES.items()} == LEVELS
    assert {case.state for case in CASES.values()} == set(TRANSITIONS)


@pytest.mark.parametrize("condition", CASES)
def test_a_run_has_the_same_condition_everywhere(client, condition, capsys, monkeypatch):
    case, name = CASES[condition], NAMES[condition]
    is_problem = case.level in ("warn", "bad")
    monkeypatch.setenv("COLUMNS", "300")

    row, overview = client.run(name).row, client.overview
    listed = next(run for run in client.listed if run.name == name)
    in_status = [run for run in (*overview.runs, *(entry.row for entry in overview.queue)) if run.name == name]
    assert len(in_status) == (case.state in ACTIVE | {"queued"})
    assert {(run.condition, run.label, run.level) for run in (row, listed, *in_status)} == {
        (condition, case.label, case.level)
    }
    problems = [(problem.level, problem.command) for problem in overview.troubles if problem.subject == name]
    assert problems == [(case.level, row.advice)] * (is_problem or condition == "waiting_for_hours")

    run_list.list_runs(client, state="", project="", limit=50, as_json=False)
    (line,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith(name))
    assert re.split(r"\s{2,}", line)[2] == case.label
    with contextlib.suppress(RunError):  # a metric is not finite
        run_client.show(client, name, as_json=False)
    assert re.search(rf"^state +{case.label}\b", capsys.readouterr().out, re.MULTILINE)
    status._show(overview, as_json=False, clears=False)
    lines = [line for line in capsys.readouterr().out.splitlines()[1:] if name in line.split()[:2]]
    assert bool(lines) == bool(in_status or problems)
    assert all(case.label in line for line in lines[-1:])
    with client.control_plane.store.read() as session:
        stored = session.scalars(select(Run).where(Run.name == name)).one()
        details = flower_cli.describe(session, stored, client.control_plane.folder, time.time()).details
    assert details.startswith(f"{name}: {case.label}")

    badge = (case.level, case.label)
    assert badges(client.web.get(f"/runs/{name}").text)[0] == badge
    assert badges(row_of(client.pages["/runs"], name))[-1] == badge
    on_front_page = {run.name for run in (*overview.runs[:5], *(entry.row for entry in overview.queue[:5]))}
    assert badges(row_of(client.pages["/"], name)) == [badge] * (name in on_front_page)
    assert (f'class="l-{case.level}"' in row_of(client.pages["/"], name)) == bool(problems)

    if case.is_in_journal:
        facts = gather(directory := client.control_plane.folder / "home" / "runs" / name)
        assert (facts.condition.name, facts.condition.level) == (condition, case.level)
        assert re.search(rf'<h1>{name} <span class="status [^>]*>{case.label}</span>', render(facts))
        assert journals.read(directory, is_alive=case.state in ("starting", "running")).label == case.label

    sent = [message for message in client.notifications if message.subject == name]
    assert [message.kind for message in sent] == [case.notified] * bool(case.notified)
    if case.state == "completed":
        assert sent[0].summary.startswith(f"run {name} {case.label if is_problem else 'is complete'}")

    series = [labels for labels in client.series if labels["run"] == name]
    expected = {"run": name, "project": "default", "condition": condition, "level": case.level}
    assert series == [expected] * bool(in_status or problems)


def test_a_missing_site_is_named_with_its_error(client, capsys, monkeypatch):
    name = NAMES["completed_without_sites"]
    (message,) = (message for message in client.notifications if message.subject == name)
    assert message.summary == f"run {name} completed without oslo; oslo never trained: {NO_COLUMN}"
    monkeypatch.setattr(client, "events", lambda **_: (Event("alive", {}) for _ in range(1)))
    run_client.follow(client, name, None, follow=True, as_json=False)
    err = capsys.readouterr().err
    assert "run completed without oslo: 2 of 2 rounds" in err
    assert f"warning: oslo never trained: {NO_COLUMN}" in err
    run_client.show(client, name, as_json=False)
    assert re.search("^sites +berlin, lyon, oslo$", capsys.readouterr().out, re.MULTILINE)


@pytest.fixture
def centre(tmp_path):
    control_plane = control_planes.create(tmp_path)
    with Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=control_plane.client()._transport
    ) as client:
        client.control_plane = control_plane
        yield client
    control_plane.store.close()


@pytest.mark.parametrize(
    ("code", "reason", "cause", "hint"),
    [
        (
            "refused",
            "oslo: apps.allow does not list it",
            "",
            "ask the sites' owners to allow the run, then: fl run resume r",
        ),
        ("task_failed", f"oslo: {NO_COLUMN}", "", "fix the run file, the task or the sites' data, then: fl run start"),
        ("", "round 1: 1 site online, 2 needed", "unavailable", "fl run resume r"),
        ("", "task.centre has no column age", "", "fl run log r"),
    ],
)
def test_a_run_that_fails_while_it_is_first_read_shows_its_error_and_advice_that_helps(
    centre, monkeypatch, code, reason, cause, hint
):
    with new_journal(centre.control_plane, "r") as journal:
        if code:
            failure = {"phase": "initialise", "site": "oslo", "code": code, "reason": reason, "waited_s": 0.1}
            journal.append(events.ReplyFailed(round=0, attempt=1, **failure))
    add_run(centre.control_plane, "r", journal, state="queued")

    def fail(**_):
        with centre.control_plane.store.write() as session:
            run = session.get_one(Run, 1)
            run.state, run.reason, run.cause = "failed", reason, cause
        yield Event("alive", {})

    monkeypatch.setattr(centre, "events", fail)
    with pytest.raises(RunError) as raised:
        run_client.follow(centre, "r", None, follow=True, as_json=False)
    assert (raised.value.message, raised.value.hint) == (f"run r failed after 0 of 2 rounds: {reason}", hint)
    assert [(problem.command, reason in problem.cause) for problem in centre.status().troubles[-1:]] == [(hint, True)]


@pytest.mark.parametrize(
    ("stored", "before"),
    [
        ("", "completed: 2 of 2 rounds; missing sites were not recorded"),
        ('{"never_trained": ["oslo"]}', "without oslo"),
    ],
)
def test_the_summary_of_an_earlier_release_is_rebuilt_from_the_journal(centre, stored, before):
    with new_journal(centre.control_plane, "r") as journal:
        for number in (1, 2):
            write_round(journal, number, CASES["completed_without_sites"])
    add_run(centre.control_plane, "r", journal, state="completed")
    with centre.control_plane.store.write() as session:
        session.get_one(Run, 1).summary = stored
    home = Home(centre.control_plane.folder / "restored")
    backfills.upgrade(centre.control_plane.store, home)
    row = centre.run("r").row
    assert before in f"{row.label}: {row.words}"
    shutil.copytree(journal.directory, home.runs / "r")
    backfills.start_control_plane(centre.control_plane.store, home)
    run = centre.run("r")
    assert (run.row.label, run.row.words) == ("completed without oslo", "2 of 2 rounds")
    assert run.summary.failure_lines() == [f"oslo never trained: {NO_COLUMN}"]
