"""A run's wait, caveats and choices on its page, in ``fl run show`` and in its report, on a simulated clock."""

import html
import json
import re
import time

import pytest
from sqlalchemy import update

from fl.causes import Cause
from fl.journal.event_log import load_state
from fl.protocol.activity import State
from fl.protocol.port import Failure
from fl.report.advice import concerns
from fl.report.facts.gather import gather
from fl.runfile import RunConfig
from server import activity, web
from server.client import Client
from server.commands.run import run_client
from server.registry.sites import Registry
from server.store.tables import Counter, Run
from tests.server.actions.test_final_steps import lose_oslo
from tests.server.scheduler.test_suspended_runs import Fleet
from tests.server.web.test_pages import sign_in
from tests.support import control_planes
from tests.support.forms import differences, forms_of, open_form
from tests.support.play import ADA

SITES = ("berlin", "lyon", "oslo")
GLM = {"name": "glm", "target": "y", "columns": ["x"]}


class Centre(Fleet):
    """The fleet with a dashboard and a terminal."""

    def __init__(self, folder, capsys):
        super().__init__(folder)
        self.control_plane = control_planes.create(folder, self.centre)
        web.install(self.control_plane.app)
        self._capsys = capsys

    def page(self, name):
        return self.browser.get(f"/runs/{name}").text

    def shown(self, name):
        self._capsys.readouterr()
        transport = self.control_plane.client()._transport
        with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=transport) as client:
            run_client.show(client, name, as_json=False)
        return " ".join("".join(self._capsys.readouterr()).split())

    def choices(self, name):
        return [form["choice"] for form in forms_of(self.page(name)) if "choice" in form.fields]

    def submit_tables(self, **tables):
        return self.actions.runs.submit(ADA, {"secagg": False, "task": {"name": "digits"}, **tables})


@pytest.fixture
def centre(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")
    made = Centre(tmp_path, capsys)
    monkeypatch.setattr(time, "time", lambda: made.at_s)
    made.browser = sign_in(made.control_plane, "ada")
    yield made
    made.centre.close()


def text_of(page):
    return " ".join(html.unescape(re.sub("<[^>]+>", "", page)).split())


def waiting_box(page):
    return page.partition('id="waiting">')[2].partition("</ul>")[0]


def test_the_page_the_terminal_and_the_report_have_the_same_caveats(centre):
    failure = Failure(code="task_failed", reason="no column age")
    centre.sites["oslo"].fail = lambda request: failure if request.round <= 3 else None
    name = centre.submit_tables(run={"rounds": 6}, round={"quorum": 2})
    centre.serve()
    reported = [concern for concern in concerns(gather(centre.journal(name))) if concern.level == "warning"]
    assert "1 site missed half of their rounds or more: oslo" in [concern.what for concern in reported]
    assert any("not comparable: the rounds were evaluated at different sites" in one.why for one in reported)
    page, shown = text_of(centre.page(name)), centre.shown(name)
    for concern in reported:
        assert f"{concern.what} Cause: {concern.why}" in page
        assert concern.why in shown
    assert "1 site missed half of their rounds or more: oslo" in shown


@pytest.mark.parametrize("kind", ["training", "analysis"])
def test_a_masked_run_names_an_offline_site_before_it_is_suspended(centre, kind):
    task = GLM if kind == "analysis" else {"name": "digits"}
    config = RunConfig.from_dict({"task": task, "secagg": {}}).to_dict()
    summary = {"cohort": SITES, "sums": 2} if kind == "analysis" else {}
    with centre.store.write() as session:
        run = control_planes.a_run("r", config=json.dumps(config), summary=json.dumps(summary))
        session.add(run)
        session.flush()
        if kind == "training":
            session.add(control_planes.a_round(run.number, 1))
            session.add_all(control_planes.a_reply(run.number, 1, site, phase="secagg") for site in SITES)
        else:
            run.rounds_wanted = run.rounds_done = 0
    assert not waiting_box(centre.page("r"))
    centre.set_site("oslo", disconnected_s=centre.at_s)
    box, shown = waiting_box(centre.page("r")), centre.shown("r")
    assert re.findall(r'href="([^"]+)"', box) == ["/sites/oslo"]
    for text in (text_of(box).lower(), shown.lower()):
        assert "ask the owner of oslo to check the site: fl site status" in text
        assert re.search(
            r"continues by itself .* if it still waits at \d+ \w+ [\d:]+ utc, it fails, and can be res", text
        )


def run_with_request(centre, tables, state, at_s):
    config = RunConfig.from_dict(tables).to_dict()
    with centre.store.write() as session:
        session.add(
            control_planes.a_run("r", config=json.dumps(config), flower_run="7", rounds_wanted=0, rounds_done=0)
        )
    request = activity.SiteRequest(
        site="oslo", run_id=7, message_type="query", state=state, submitted_s=at_s, since_s=at_s
    )
    activity.save(centre.centre.home.path, [request], at_s)


def test_an_unanswered_request_to_an_offline_site_is_a_wait_for_that_site(centre):
    run_with_request(
        centre, {"task": {"name": "digits"}, "measure": {"question": "statistics"}}, State.SILENT, centre.at_s
    )
    assert not waiting_box(centre.page("r"))
    centre.set_site("oslo", disconnected_s=centre.at_s)
    assert "/sites/oslo" in waiting_box(centre.page("r"))


def test_a_request_that_is_newer_than_the_page_takes_no_negative_time(centre):
    run_with_request(centre, {"task": GLM}, State.WORKING, centre.at_s + 2.216)
    assert ", 0 ms in all" in centre.page("r")


def test_the_timeline_of_a_stopped_run_ends_with_the_run(centre):
    with centre.store.write() as session:
        session.add(control_planes.a_run("r", state="stopped", changed_s=centre.at_s - 20))
        session.flush()
        session.add(control_planes.a_round(1, 1, state="open", committed_s=None))
        session.add(control_planes.a_reply(1, 1, "oslo", outcome="asked", at_s=centre.at_s - 50, waited_s=None))
    assert "training: no answer after 30" in centre.page("r")


def test_a_run_names_the_site_that_its_final_steps_lack_before_it_is_suspended(centre):
    name = lose_oslo(centre, "evaluate", 2)
    with centre.store.write() as session:
        session.execute(update(Run).values(state="running", wait=""))
    assert "/sites/oslo" in waiting_box(centre.page(name))
    assert centre.choices(name) == []  # its ServerApp holds the journal


def test_the_page_finishes_a_run_without_a_site_only_after_its_last_round(centre):
    early = lose_oslo(centre, "train", 2)
    assert "/sites/oslo" in waiting_box(centre.page(early))
    assert centre.choices(early) == []
    centre.actions.runs.stop(ADA, early)
    centre.sites["oslo"].online = True
    centre.set_site("oslo", disconnected_s=None)

    name = lose_oslo(centre, "evaluate", 2)
    centre.serve()
    page = centre.page(name)
    assert "it fails" in waiting_box(page)
    assert re.findall(r'name="without" value="(\w+)"', page) == ["oslo"]
    form = open_form(centre.browser, f"/runs/{name}", f"/runs/{name}/resume", choice="without")
    assert form.send(centre.browser).status_code == 422
    assert [form.filled(without="oslo").send(centre.browser).status_code for _ in range(2)] == [303, 303]
    centre.serve()
    assert (centre.run(name).state, load_state(centre.journal(name)).continued_without) == ("completed", {"oslo"})
    assert centre.choices(name) == []


def test_finishing_without_a_site_also_resumes_a_paused_run(centre):
    name = lose_oslo(centre, "evaluate", 2)
    centre.serve()
    centre.actions.runs.pause(ADA, name)
    centre.tick()
    (form,) = [form for form in forms_of(centre.page(name)) if "choice" in form.fields]
    assert form.filled(without="oslo").send(centre.browser).status_code == 303
    centre.serve()
    assert centre.run(name).state == "completed"


def test_the_page_offers_an_empty_state_only_when_a_site_lacks_its_state(centre):
    name = centre.submit_tables(run={"rounds": 2, "site_state": True})
    centre.tick()
    centre.app(name).end("failed", "round 1: 0 sites online", Cause.UNAVAILABLE)
    centre.tick(2)
    assert centre.choices(name) == []
    plain = open_form(centre.browser, f"/runs/{name}", f"/runs/{name}/resume")
    centre.actions.runs.resume(ADA, name)
    centre.tick()
    centre.app(name).end("failed", "oslo lacks it", Cause.STATE_MISSING)
    centre.tick(2)
    assert list(differences(plain.send(centre.browser).text)) == ["Since"]
    (form,) = [form for form in forms_of(centre.page(name)) if "choice" in form.fields]
    assert form.send(centre.browser).status_code == 303
    assert [choice.user for choice in load_state(centre.journal(name)).state_resets] == ["ada"]
    assert (centre.run(name).state, centre.choices(name)) == ("queued", [])


def test_a_runs_traffic_outlasts_the_sites_of_fl_up(centre):
    name = centre.submit(*SITES)
    centre.serve()
    with centre.store.write() as session:
        for site in (1, 2):
            session.add(Counter(site=site, run_id=centre.run(name).flower_run, up_bytes=1, down_bytes=300, calls=1))
    for _ in range(2):
        Registry(centre.store).forget_sites()
        usage = text_of(centre.browser.get(f"/runs/{name}/usage").text)
        assert "Network traffic to sites600 B" in usage
    assert "GPU" not in usage
