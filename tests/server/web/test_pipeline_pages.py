"""Pipelines on the dashboard's pages, their forms, and their metrics."""

import re
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import event

from server import web
from server.api import pipeline_metrics
from server.store.pipelines import MAX_FAILURES
from server.web.pipelines import PAGE_SIZE
from tests.support import control_planes, executions
from tests.support.forms import differences, open_form
from tests.support.releases import Fleet

HOSTILE = "<script>alert(1)</script>"
SEPSIS, RUN = "/pipelines/default/sepsis", "20261126-digits"
MONITORING = {"model": "production"} | dict.fromkeys(("run", "min_new_data", "promote", "release"))


def seed(control_plane):
    """``sepsis`` waits for a release, the model of ``monitor`` is rejected, and ``broken`` is suspended."""
    executions.apply(control_plane, description=HOSTILE)
    for weeks, state, accuracy in ((3, "succeeded", 0.91), (2, "rejected", 0.85)):
        facts = {"model": 4 - weeks, "created_s": time.time() - weeks * 604_800, "accuracy": accuracy}
        executions.execute(
            control_plane, state, stage="gate" if state == "rejected" else "release", reason=HOSTILE, **facts
        )
    executions.execute(control_plane, "waiting_for_release", stage="release", model=3, accuracy=0.94, run=RUN)
    executions.apply(control_plane, "monitor", **MONITORING)
    executions.execute(control_plane, "rejected", "monitor", stage="gate", model=1, accuracy=0.7)
    executions.execute(control_plane, "cancelled", "monitor")
    executions.apply(control_plane, "broken")
    for _ in range(MAX_FAILURES):
        executions.execute(control_plane, "failed", "broken", stage="train", reason="x" * 300)


@pytest.fixture
def control_plane(tmp_path):
    made = Fleet(tmp_path).control_plane
    web.install(made.app)
    seed(made)
    yield made
    made.store.close()


def token_of(control_plane, role):
    control_plane.users.add_user(control_planes.OPERATOR, "ada", role, ["*"])
    return control_plane.users.add_token(control_planes.OPERATOR, "ada").secret


def sign_in(control_plane, role):
    browser = control_plane.client(token=None)
    page = browser.post("/sign-in", data={"token": token_of(control_plane, role), "to": "/pipelines"})
    return browser, re.search(r'name="csrf" value="([^"]+)"', page.text)[1]


def stages(page):
    return re.findall(r"<b>([\w ]+)</b> <span>([\w ]+)</span>", page)


def test_the_pages_show_stages_verdicts_and_metrics_and_a_viewer_has_no_forms(control_plane):
    browser, _ = sign_in(control_plane, "viewer")
    pages = listed, pipeline, rejected = [browser.get(path).text for path in ("/pipelines", SEPSIS, f"{SEPSIS}/2")]
    assert re.findall(r'<th scope="row"><a href="/pipelines/default/(\w+)"', listed) == ["broken", "sepsis", "monitor"]
    assert stages(pipeline)[-2:] == [("promote", "done"), ("release", "waiting")]
    assert stages(rejected)[1:] == [
        ("train", "done"),
        ("gate", "rejected"),
        ("promote", "not run"),
        ("release", "not run"),
    ]
    assert '<td data-label="measured">0.8500</td><td class="l-bad">failed</td>' in rejected
    assert re.search(r"91\.0.%.{1,5}85\.0.%.{1,5}94\.0.%", pipeline.encode().decode("unicode_escape"))
    assert "threshold: at least" in pipeline
    for page in pages:
        assert HOSTILE not in page
        assert 'action="/pipelines' not in page


def test_a_run_and_its_execution_link_to_each_other_even_after_the_pipeline_is_deleted(control_plane):
    browser, _ = sign_in(control_plane, "viewer")
    control_plane.actions.pipelines.delete(control_planes.OPERATOR, "sepsis")
    assert f'href="{SEPSIS}/3"' in browser.get(f"/runs/{RUN}").text
    page = browser.get(f"{SEPSIS}/3").text
    assert (f'href="/runs/{RUN}"' in page, f'href="{SEPSIS}"' in page) == (True, False)
    for path, status in ((SEPSIS, 404), (f"{SEPSIS}/9", 404), (f"{SEPSIS}/x", 422), (f"{SEPSIS}/{10**30}", 422)):
        assert browser.get(path).status_code == status


def test_an_operator_triggers_cancels_suspends_and_resumes_and_a_repeated_form_changes_nothing(control_plane):
    browser, _ = sign_in(control_plane, "operator")

    def form(verb, **hidden):
        return open_form(browser, SEPSIS, f"{SEPSIS}/{verb}", **hidden)

    trigger = form("trigger")
    other_tab = form("trigger")
    assert trigger.filled(csrf="").send(browser).status_code == 403
    assert "Execution 4 has started" in trigger.send(browser).text
    late_cancel = form("cancel", execution="4")
    assert "cancelled by ada" in form("cancel", execution="4").send(browser).text
    assert "Execution 4 has started" in trigger.send(browser).text
    assert differences(other_tab.send(browser).text) == {"Latest execution": ("3", "4")}
    assert "Execution 5 has started" in form("trigger").filled(force="on").send(browser).text
    assert differences(late_cancel.send(browser).text) == {"Execution 4": ("unfinished", "cancelled")}
    page = form("suspend").filled(reason=HOSTILE).send(browser).text
    assert "Suspended by ada: &lt;script&gt;" in page
    assert re.findall(rf'action="{SEPSIS}/(\w+)"', page) == ["cancel", "cancel", "resume"]
    assert "Next execution: " in form("resume").send(browser).text


def test_the_table_of_executions_has_pages(control_plane):
    for _ in range(PAGE_SIZE):
        executions.execute(control_plane, "skipped")
    browser, _ = sign_in(control_plane, "viewer")
    assert 'href="?before=4#executions"' in browser.get(SEPSIS).text
    older = browser.get(f"{SEPSIS}?before=4").text
    assert re.findall(r'<th scope="row"><a href="[^"]+">#(\d+)', older) == ["3", "2", "1"]


def test_metrics_have_each_pipelines_last_result_times_and_model_metrics(control_plane):
    found = {}
    for family in text_string_to_metric_families(control_plane.client().get("/metrics").text):
        for name, labels, value, *_ in family.samples:
            if name.startswith("fedfleet_pipeline_") and labels.pop("project") == "default":
                found[labels.pop("pipeline"), name.removeprefix("fedfleet_pipeline_"), *labels.values()] = value
    assert found.pop(("sepsis", "next_timestamp_seconds")) % 86_400 == 20 * 3600
    assert found.pop(("monitor", "next_timestamp_seconds")) % 86_400 == 20 * 3600
    assert found.pop(("sepsis", "last_success_timestamp_seconds")) < time.time() - 20 * 86_400
    assert found.pop(("sepsis", "unfinished_seconds", "waiting_for_release")) >= 0
    assert found == pytest.approx(
        {
            ("sepsis", "last_result", "training", "waiting_for_release"): 1,
            ("sepsis", "metric", "accuracy"): 0.94,
            ("sepsis", "metric", "loss"): 0.06,
            ("monitor", "last_result", "monitoring", "rejected"): 1,
            ("monitor", "metric", "accuracy"): 0.7,
            ("monitor", "metric", "loss"): 0.3,
            ("broken", "last_result", "training", "failed"): 1,
            ("broken", "suspended", "centre"): 1,
        }
    )


def test_a_scrape_makes_three_queries_and_keeps_the_pipelines_that_need_attention(control_plane, monkeypatch):
    monkeypatch.setattr(pipeline_metrics, "MAX_PIPELINES", 1)
    queries = []
    with control_plane.store.read() as session:
        event.listen(session, "do_orm_execute", queries.append)
        count, *families = pipeline_metrics.collect(session, time.time())
    assert (count.samples[0].value, len(queries)) == (3, 3)
    assert {sample.labels["pipeline"] for family in families for sample in family.samples} == {"broken"}


@pytest.mark.extended
@pytest.mark.browser
def test_the_pages_are_accessible_fit_a_phone_and_update_live(control_plane, chromium):
    from tests.support.browser import Watched, is_as_wide_as_the_screen, serious

    with control_planes.served(control_plane) as address, chromium.new_context(base_url=address) as context:
        page = context.new_page()
        watched = Watched(page)
        page.goto(f"/sign-in?to={SEPSIS}")
        page.get_by_label("Access token").fill(token_of(control_plane, "operator"))
        page.get_by_role("button", name="Sign in").click()
        page.locator("summary", has_text="Trigger").click()
        page.get_by_role("button", name="Yes, trigger").click()
        page.get_by_text("execution 4 has started").wait_for()
        control_plane.actions.pipelines.cancel(control_planes.OPERATOR, "sepsis")
        page.locator("h1", has_text="cancelled").wait_for(timeout=20_000)  # before the periodic reload
        for path, width in ((SEPSIS, 1280), (SEPSIS, 360), ("/pipelines", 360), ("/pipelines/default/broken/1", 360)):
            page.set_viewport_size({"width": width, "height": 800})
            page.goto(path)
            assert (serious(page), is_as_wide_as_the_screen(page)) == ([], True), path
        assert watched.errors == []
