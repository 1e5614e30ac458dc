"""A site's condition: when a warning appears and clears, and that every interface shows the same one."""

import contextlib
import dataclasses
import html
import io
import json
import re
import time
import typing

import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import update

from fl import cli
from fl.causes import Cause
from fl.link.report import Crash, Refused, SiteReport, from_json
from fl.link.waits import GiveUp, Wait
from server import web
from server.notifications.conditions import current_conditions
from server.registry import presence
from server.registry.sites import Registry
from server.store.tables import Event, Failure, Request, Site, Token
from server.store.tables.sites import GatewayHeartbeat
from server.views.site import condition, fleet, site_status
from server.web.text import sentence
from tests.support import backfills, control_planes, members

GIB = 2**30
UPLOAD = "0 KiB of replies to reach the centre"
ANSWERED = "message 0123456789abcdef was not delivered to site oslo, or is answered"
UPLOADING = {"waits_for": UPLOAD, "wait": Wait.UPLOAD}
NO_COLUMN = "data.csv has no column <age>"


@dataclasses.dataclass
class Case:
    condition: str
    level: str
    text: str
    notification: str = ""
    report: dict = dataclasses.field(default_factory=dict)
    row: dict = dataclasses.field(default_factory=dict)


def given_up(*reasons):
    causes = tuple(GiveUp.NOT_NEEDED if reason == ANSWERED else GiveUp.FAILED for reason in reasons)
    return {"given_up": reasons, "given_up_causes": causes}


def cases(now_s):
    """The cases by site id."""

    def crash(count):
        return (Crash(process="runner", reason="was killed by SIGKILL", at_s=now_s, count=count, since_s=now_s),)

    def refused(reason, **more):
        return (Refused(reason=reason, count=2, last_s=now_s, run_id=7, **more),)

    def release(version):
        return {"revision": 1, "facts": {"fedfleet": version}}

    recently = {"waiting_since_s": now_s}
    return {
        "ready": Case("ready", "good", "idle"),
        "open": Case("ready", "good", "idle", "", {"runs_any_code": True}),
        "strict": Case("ready", "good", "idle", "", {"runs_any_code": False}),
        "lost": Case("ready", "warn", "has lost its policy", "", {"has_lost_policy": True}),
        "upgraded": Case("ready", "warn", "its policy allows less", "", {"has_closed_policy": True}),
        "training": Case("training", "good", "training round 5 of digits"),
        "uploading": Case("training", "good", "uploading a reply", "", UPLOADING, recently),
        "overdue": Case("waiting", "warn", f"waiting for {UPLOAD}", "", UPLOADING),
        "starting": Case(
            "waiting", "idle", "starting", "", {"waits_for": "the SuperNode to call", "wait": Wait.SUPERNODE}, recently
        ),
        "blocked": Case("waiting", "warn", "a valid policy file", "", {"waits_for": "a valid policy file"}, recently),
        "limited": Case(
            "limited",
            "idle",
            "outside its owner's limits: at night",
            report={
                "waits_for": "the owner's limits: at night",
                "wait": Wait.LIMITS,
                "refused": refused("at night", until_s=now_s + 9),
            },
        ),
        "old-hours": Case(
            "ready",
            "good",
            "idle",
            "",
            {"refused": refused("outside hours.train of this site's", cause=Cause.TRAINING_WINDOW)},
        ),
        "refusing": Case("refusing", "warn", "its policy: no such app", "", {"refused": refused("no such app")}),
        "stopped-run": Case("ready", "good", "idle", "", given_up(ANSWERED, ANSWERED)),
        "undelivered": Case("ready", "warn", "could not deliver: too large", "", {"given_up": ("too large",)}),
        "failing": Case("failing", "bad", "failed 4 times since", "site.fails"),
        "crashed": Case("ready", "warn", "its runner crashed at", "", {"crashes": crash(1)}),
        "crash-loop": Case("failing", "bad", "its runner crashed 3 times", "site.fails", {"crashes": crash(3)}),
        "old-image": Case("ready", "warn", "task image is refused", "", {"has_refused_image": True}),
        "unisolated": Case("ready", "warn", "NetworkPolicy is not enforced", "", {"lacks_task_isolation": True}),
        "skewed": Case("ready", "warn", "clock is 20 min ahead of", "", {"clock_ahead_s": 1200}),
        "full": Case("ready", "warn", "only 2.0 GiB of disk space", "", {"disk_bytes": (2 * GIB, 100 * GIB)}),
        "no-space": Case(
            "waiting",
            "bad",
            "for disk space",
            "site.fails",
            {"waits_for": "disk space: ", "wait": Wait.SPACE},
            recently,
        ),
        "outdated": Case("waiting", "warn", "needs an upgrade: fedfleet 0.5.0 gets no requests", "", release("0.5.0")),
        "too-old": Case("waiting", "bad", "upgrade: fedfleet 0.4.0 is refused", "site.fails", release("0.4.0")),
        "other-route": Case(
            "waiting",
            "bad",
            'is refused: it sets route = "superlink"',
            "site.fails",
            release("0.5.0") | {"facts": {"fedfleet": "0.5.0", "is_route_refused": True}},
        ),
        "cloned": Case("failing", "bad", "on two machines", "site.fails", {"duplicate": ("10.0.0.7", now_s - 900)}),
        "killed": Case("away", "bad", "offline since", "site.away", row={"disconnected_s": now_s}),
        "approved": Case("away", "idle", "has not connected yet", row={"seen_s": None, "changed_s": now_s}),
        "absent": Case("away", "warn", "has not connected yet", "site.away", row={"seen_s": None}),
        "unknown": Case("waiting", "idle", "the centre's gateway was down", row={"seen_s": now_s - 600}),
        "renewing": Case("ready", "good", "idle"),
        "expired": Case("expired", "bad", "its certificate expired", "certificate.ends"),
        "approve": Case("approve", "warn", "pending approval; ask its owner", row={"state": "invited"}),
        "invited": Case("invited", "idle", "has not joined yet", row={"state": "invited"}),
        "quarantined": Case("quarantined", "warn", "in quarantine since", row={"state": "quarantined"}),
        "revoked": Case("revoked", "idle", "revoked since", row={"state": "revoked"}),
    }


def fill(store, now_s):
    number = {name: number for number, name in enumerate(cases(now_s), 1)}
    keys = dict.fromkeys(("transport", "node", "identity"), b"")
    token = {"certificate_sha256": "t", "issued_s": now_s, "expires_s": now_s + 900, "new_keys": True}
    failed = {"outcome": "failed", "code": "task_failed", "reason": NO_COLUMN}
    latest = {"run": 1, "round": 4, "code": "task_failed", "reason": NO_COLUMN}
    with store.write() as session:
        presence.record_heartbeat(session, now_s, is_first=True)
        for name, case in cases(now_s).items():
            # Seen in the future, so that no site goes offline while the tests run.
            row = {"seen_s": now_s + 3600, "report": SiteReport(**case.report).to_json(), **case.row}
            session.add(control_planes.a_site(name, number=number[name], **row))
        session.flush()
        for row in (
            control_planes.a_run("digits", rounds_done=4, rounds_wanted=9),
            control_planes.a_reply(1, 5, "training", outcome="asked"),
            *(
                control_planes.a_reply(1, n, "failing", phase=p, **failed)
                for n in range(1, 5)
                for p in ("train", "evaluate")
            ),
            Failure(site="failing", phase="train", count=4, since_s=now_s - 60, **latest),
            *control_planes.a_certificate(number["expired"], left_days=-1),
            *control_planes.a_certificate(number["renewing"], left_days=2.2),
            Token(id="t", site=number["approve"], **token),
            Event(site=number["approve"], at_s=now_s, what="asked", words="keys K7.Q"),
            Request(
                token="t",
                site=number["approve"],
                fingerprint="K7.Q",
                version="1",
                asked_s=now_s,
                state="waiting",
                **keys,
            ),
        ):
            session.add(row)
            session.flush()


def text_of(client, path):
    page = client.get(path, headers={"Accept": "text/html"}).text
    return " ".join(html.unescape(re.sub("<[^>]*>", "", page)).split())


def command(control_plane, *words):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        assert cli.run([*words, "--home", str(control_plane.folder / "home")]) == 0
    return out.getvalue()


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    control_plane = control_planes.create(tmp_path_factory.mktemp("conditions"))
    web.install(control_plane.app)
    fill(control_plane.store, time.time())
    with control_plane.store.write() as session:  # otherwise the gateway counts as down after 30 s of tests
        session.get(GatewayHeartbeat, 1).at_s += 3600
    while site_status.refresh_stale(control_plane.store, time.time()) is not None:
        pass
    yield control_plane
    control_plane.store.close()


def test_no_page_or_status_offers_the_fingerprint_that_the_owner_must_give(control_plane):
    for path in ("/", "/sites/approve", "/api/v1/status", "/api/v1/sites"):
        text = text_of(control_plane.client(), path)
        is_api = path.startswith("/api")
        assert (
            "fl server site approve approve --fingerprint FINGERPRINT" if is_api else "ask its owner for the"
        ) in text, path
        assert "K7.Q" not in text
        assert "--release" not in text
        assert "site release" not in text


def test_the_centre_names_the_sites_that_run_any_code(control_plane):
    client, expected = control_plane.client(), {"strict": False, "open": True, "approved": None}
    assert {name: client.get(f"/api/v1/sites/{name}").json()["row"]["runs_any_code"] for name in expected} == expected
    assert client.get("/api/v1/status").json()["with_any_code"] == ["open"]
    assert "Any uploaded code runs at" in text_of(client, "/")
    for name in ("strict", "open"):
        assert ("any code" in command(control_plane, "server", "site", "show", name)) == (name == "open")
        assert ("as its owner allows" in text_of(client, f"/sites/{name}")) == (name == "strict")


def test_every_condition_has_a_case():
    assert {case.condition for case in cases(0.0).values()} == set(typing.get_args(condition.Condition))


@pytest.mark.extended
def test_the_cli_api_dashboard_notifications_and_metrics_agree_on_each_condition(control_plane):
    client, expected = control_plane.client(), cases(0.0)
    listed = {row["id"]: row for row in client.get("/api/v1/sites").json()["sites"]["items"]}
    problems = {problem["subject"]: problem for problem in client.get("/api/v1/status").json()["troubles"]}
    in_json = {row["site"]: row for row in json.loads(command(control_plane, "server", "site", "list", "--json"))}
    lines = {line.split()[0]: line for line in command(control_plane, "server", "site", "list").splitlines()}
    overview = text_of(client, "/")
    metrics = {family.name: family.samples for family in text_string_to_metric_families(client.get("/metrics").text)}
    named = {sample.labels["site"]: sample.labels["condition"] for sample in metrics["fedfleet_site_problem"]}
    with control_plane.store.read() as session:
        notified = {found.subject: found for found in current_conditions(session, time.time())}

    for name, case in expected.items():
        detail = client.get(f"/api/v1/sites/{name}").json()
        row, needs_attention = detail["row"], case.level in ("warn", "bad")
        text = "; ".join((row["words"], *row["notes"]))
        assert (row["condition"], row["level"]) == (case.condition, case.level), name
        assert case.text in text, name
        assert row == listed[name]
        keys = ("condition", "level", "label", "words", "notes", "advice")
        assert [in_json[name][key] for key in keys] == [row[key] for key in keys]
        assert lines[name].endswith(text)
        assert sentence(text) in overview

        shown = command(control_plane, "server", "site", "show", name)
        page = text_of(client, f"/sites/{name}")
        reasons = [error["reason"] for error in detail["errors"]]
        for part in (row["words"], *row["notes"], row["advice"], *reasons):
            assert part in shown, name
            is_button = part == row["advice"] and re.fullmatch(r"fl server site (show|approve|rejoin)[^,;]*", part)
            assert is_button or part in page or sentence(part) in page, name
        assert f"{name} {row['label']}" in page

        assert named.get(name) == (case.condition if needs_attention else None), name
        assert (name in problems) == needs_attention, name
        if needs_attention:
            assert (problems[name]["level"], problems[name]["command"]) == (case.level, row["advice"])
            assert case.text in problems[name]["cause"]
            assert row["advice"]
        assert (notified[name].kind if name in notified else "") == case.notification, name
        if case.notification:
            assert case.text in notified[name].summary
    for sample in metrics["fedfleet_sites"]:
        assert sample.value == sum(case.condition == sample.labels["condition"] for case in expected.values())


def test_repeated_errors_are_shown_once_with_their_count(control_plane):
    (error,) = control_plane.client().get("/api/v1/sites/failing").json()["errors"]
    assert (error["reason"], error["count"], error["run"], error["round"]) == (NO_COLUMN, 4, "digits", 4)
    assert json.loads(command(control_plane, "server", "site", "show", "failing", "--json"))["errors"] == [error]
    cards = (
        text_of(control_plane.client(), "/sites/failing")
        .partition("Recent errors")[2]
        .partition("System information")[0]
    )
    assert cards.count(NO_COLUMN) == 1
    assert "4 times, last in digits, round 4" in cards
    with control_plane.store.read() as session:
        assert fleet.site(session, time.time(), "failing", visible=["radiology"]).errors == ()


class Timeline:
    """A gateway's registry and the site oslo, on a clock that the test advances."""

    def __init__(self, store):
        self.store, self.now_s = store, time.time()
        with store.write() as session:
            session.add_all([control_planes.a_site("oslo"), control_planes.a_run("digits")])
        self.restart()

    def restart(self):
        self.registry = Registry(self.store, now=lambda: self.now_s)

    def report(self, **fields):
        self.registry.seen("oslo", SiteReport(**fields).to_json())
        return self.after(0)

    def after(self, seconds, *, is_connected=True, is_gateway_up=True):
        """Advance the clock, and return the site's level. The cached status must agree with it."""
        end_s = self.now_s + seconds
        while is_gateway_up:
            self.registry.heartbeat()
            if is_connected:
                self.registry.seen("oslo")
            self.registry.flush()
            if self.now_s == end_s:
                break
            self.now_s = min(end_s, self.now_s + 25)
        self.now_s = end_s
        site_status.refresh_stale(self.store, self.now_s)
        with self.store.read() as session:
            (self.row,) = fleet.site_rows(session, self.now_s)
            assert fleet.counts(session, self.now_s) == ({self.row.condition: 1}, {self.row.level: 1})
            self.gateway_down_since = fleet.gateway_down_since(session, self.now_s)
        return self.row.level

    def succeed(self):
        with self.store.write() as session:
            session.add(control_planes.a_reply(1, 1, "oslo", at_s=self.now_s + 1))
            session.execute(update(Site).values(holds_until_s=0.0))


@pytest.fixture
def it(tmp_path):
    store = members.make_store(tmp_path / "store.db")
    yield Timeline(store)
    store.close()


@pytest.mark.parametrize(
    ("text", "wait", "allowed_s"),
    [
        (UPLOAD, Wait.UPLOAD, 300),
        ("the SuperNode to call", Wait.SUPERNODE, 120),
        ("the centre: reconnecting", Wait.CENTRE, 180),
        ("the centre to accept this site: the operator has put this site in quarantine", Wait.CENTRE, 180),
        ("the centre to let it in: in quarantine", Wait.CENTRE, 180),
    ],
)
def test_a_normal_wait_is_a_warning_only_while_it_is_overdue(it, text, wait, allowed_s):
    it.report(waits_for=text, wait=wait)
    assert it.after(allowed_s - 1) in ("good", "idle")
    it.report(waits_for=text.replace("0 KiB", "9 KiB"), wait=wait)
    assert it.after(2) == "warn"
    assert it.report() == "good"


def test_an_upload_is_not_overdue_while_data_arrives(it):
    it.report(**UPLOADING)
    assert it.after(301) == "warn"
    it.registry.count("oslo", 0, up=9, down=0, calls=1)
    assert it.after(0) == "warn"
    it.registry.count("oslo", 77, up=9, down=0, calls=1)
    assert it.after(299) == "good"


def test_a_lost_connection_is_offline_until_the_next_contact(it):
    it.report()
    it.registry.disconnected("oslo", 5.0)
    assert (it.after(0, is_connected=False), it.row.since_s) == ("bad", it.now_s - 5)
    assert it.after(0) == "good"


def test_the_downtime_of_the_centre_is_not_attributed_to_a_site(it):
    it.report(**UPLOADING)
    stopped_s = it.now_s
    assert (it.after(7200, is_gateway_up=False), it.row.label, it.gateway_down_since) == ("idle", "unknown", stopped_s)
    it.restart()
    assert (it.after(80, is_connected=False), it.gateway_down_since) == ("idle", None)
    assert it.after(0) == "good"


def test_a_site_that_does_not_return_after_a_restart_is_offline_and_stays_so_over_the_next(it):
    it.report()
    it.after(7200, is_gateway_up=False)
    it.restart()
    assert it.after(100, is_connected=False) == "bad"
    assert it.after(7200, is_gateway_up=False) == "bad"
    it.restart()
    assert it.after(0, is_connected=False) == "bad"


@pytest.mark.parametrize("down_s", [600, 7200])
def test_after_an_upgrade_only_the_sites_that_were_recently_online_are_unknown(it, down_s):
    with it.store.write() as session:
        session.add(control_planes.a_site("riga", seen_s=it.now_s - 900))
    backfills.migrate_rows(it.store)
    with it.store.write() as session:
        presence.record_heartbeat(session, it.now_s + down_s, is_first=True)
    with it.store.read() as session:
        assert [row.label for row in fleet.site_rows(session, it.now_s + down_s)] == ["unknown", "offline"]


def test_an_undelivered_reply_is_a_warning_until_a_later_one_succeeds(it):
    assert it.report(given_up=("too large",)) == "warn"
    it.succeed()
    assert it.after(2) == "good"
    assert it.report(**given_up("too large", ANSWERED)) == "good"
    assert it.report(**given_up("too large", ANSWERED, "too large")) == "warn"
    assert it.after(3601, is_gateway_up=False) == "idle"
    assert it.after(0) == "good"


@pytest.mark.parametrize(("run_id", "level"), [(7, "good"), (0, "warn")])
def test_a_successful_reply_resolves_a_refused_run_but_not_a_refused_release(it, run_id, level):
    assert it.report(refused=(Refused(reason="not allowed", count=1, last_s=it.now_s, run_id=run_id),)) == "warn"
    it.succeed()
    assert it.after(2) == level


def test_the_reason_of_a_refusal_is_shown_only_to_the_project_of_its_run(tmp_path):
    control_plane, reasons = (
        control_planes.create(tmp_path),
        {7: "a complaint", 8: "an unknown run", 0: "a refused release"},
    )
    web.install(control_plane.app)
    refused = tuple(
        Refused(reason=reason, count=1, last_s=time.time() - age_s, run_id=run_id)
        for age_s, (run_id, reason) in enumerate(reasons.items())
    )
    with control_plane.store.write() as session:
        session.add(control_planes.a_site("berlin", report=SiteReport(refused=refused).to_json()))
        session.add(control_planes.a_run(project="sepsis", flower_run="7"))
    site_status.refresh_stale(control_plane.store, time.time())
    own, other = control_plane.user("ann", projects=("sepsis",)), control_plane.user("bob", projects=("xray",))
    for path in ("/", "/sites/berlin", "/api/v1/sites/berlin", "/api/v1/sites", "/api/v1/status"):
        for client, expected in ((own, ["a complaint"]), (other, [])):
            text = text_of(client, path)
            assert "refused by its policy" in text.lower(), path
            assert [reason for reason in reasons.values() if reason in text] == expected, path
    assert all(reason in text_of(control_plane.client(), "/sites/berlin") for reason in reasons.values())
    with control_plane.store.read() as session:
        found = [fleet.fleet(session, time.time(), text="complaint", visible={name}) for name in ("sepsis", "xray")]
    assert [it.found for it in found] == [1, 0]
    control_plane.store.close()


def test_a_crash_is_a_warning_for_five_minutes(it):
    assert it.report(crashes=(Crash(process="link", reason="was killed by SIGKILL", at_s=it.now_s),)) == "warn"
    assert it.after(301) == "good"


@pytest.mark.parametrize(
    "fields",
    [
        {"crashes": [{"process": "link"}]},
        {"crashes": [{"process": "link", "reason": "", "at_s": 1e300}]},
        {"crashes": 3},
        {"disk_bytes": [1]},
        {"refused": [{"reason": "", "count": 1, "last_s": "now", "run_id": 0}]},
    ],
)
def test_a_report_with_values_that_the_condition_cannot_use_is_rejected(fields):
    with pytest.raises(ValueError, match="invalid values"):
        from_json(json.dumps(fields))


def test_a_hang_is_a_warning_for_an_hour(it):
    assert it.report(crashes=(Crash(process="link", reason="did not answer", at_s=it.now_s, is_hang=True),)) == "warn"
    assert it.after(3500) == "warn"
    assert it.after(101) == "good"
