"""Owners withdraw access from a real federation of four sites. One has task pods."""

import contextlib
import datetime

import pytest

from edge.console import users
from edge.home import Home
from edge.owner.approvals import store
from edge.owner.egress import site_pause
from tests.e2e.test_kept_work import HOLD, TASK
from tests.e2e.test_site_state import finish, pods, start  # noqa: F401
from tests.edge.console.test_browser import check, press, sign_in
from tests.support import owner_console
from tests.support.browser import launched
from tests.support.egress import entries, findings
from tests.support.permits import decide
from tests.support.policies import STRICT, UNCONFINED, opened
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

# ruff: noqa: F811

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = FIRST, SECOND, OTHER, IN_POD = ("site-1", "site-2", "site-3", "site-4")


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):
    centre = RealCentre(tmp_path_factory.mktemp("withdrawal"), sites=0, confines=False)
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        in_pod = {"pods": pods.config_for(centre.folder / IN_POD)}
        centre.start_sites({FIRST: {}, SECOND: {}, OTHER: {}, IN_POD: in_pod})
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre


def start_held(centre, folder, held, **tables):
    """Start a run of one round, whose training waits at some sites."""
    (folder / "held.py").write_text(f"FOLDER = {str(folder)!r}{HOLD}{TASK}")
    for site in held:
        (folder / f"hold-{site}-1").touch()
    run = {"rounds": 1, "trial": False}
    return start(centre, folder, 1, run=run, task={"name": "held:Fit", "network": "linear"}, **tables)


@pytest.mark.browser
def test_an_owner_revokes_a_training_in_a_pod_and_the_others_complete_the_secure_round(centre, pods, tmp_path):
    home = Home(centre.folder / IN_POD)
    home.policy.write_text(STRICT)
    rule = {"quorum": 3, "min_online": 4, "linger_s": 600}
    run = start_held(centre, tmp_path, [IN_POD], secagg={"clip": 1.0, "weight_cap": 600}, round=rule)
    (study,) = centre.wait(lambda: store.pending(home), "the study")
    decide(home, "approve")
    centre.wait((tmp_path / f"calls-{IN_POD}").exists, "the training")
    (pod,) = pods.pods
    with owner_console.running(home) as console, launched() as browser:
        page = browser.new_page(base_url=console.url)
        page.set_default_timeout(120_000)
        page.goto("/activity")
        sign_in(page, users.add(home, "owner"))
        page.get_by_role("link", name=study.id).click()
        press(page, "Revoke")
        centre.wait(lambda: pod not in pods.pods, "the deletion of the pod")
        state = finish(centre, run)
        assert "the task was ended, and no result left" in check(page, "withdrawn", "/activity")
        press(page, "Pause the site")
        assert "This site is paused" in check(page, "paused")
    assert set(state.round(1).sum.survivors) == set(SITES) - {IN_POD}
    assert [entry["outcome"] for entry in entries(home, "withheld")] == ["stopped"]
    assert not [entry for entry in entries(home, "reply") if entry.get("claimed_protection") == "masked"]
    assert not findings(home)


def test_a_pause_takes_replies_out_of_the_outbox_and_the_run_waits(centre, tmp_path):
    sites = [FIRST, SECOND]
    homes = [Home(centre.folder / site) for site in sites]
    run = start_held(centre, tmp_path, sites, round={"sites": sites, "quorum": 2, "min_online": 2})
    another_day = datetime.date.today() + datetime.timedelta(days=3)
    for site, home in zip(sites, homes, strict=True):
        centre.wait((tmp_path / f"calls-{site}").exists, "the training")
        home.policy.write_text(opened(f'{UNCONFINED}\nhours.transfer = ["{another_day:%a} 01:00-02:00"]\n'))
        (tmp_path / f"hold-{site}-1").unlink()
    centre.wait(lambda: all(any(home.outbox.iterdir()) for home in homes), "the replies")
    for home in homes:
        site_pause.pause(home)
    centre.wait(lambda: all(entries(home, "withheld") for home in homes), "the withdrawals")
    for home in homes:
        home.policy.write_text(opened(UNCONFINED))
        site_pause.resume(home)
    finish(centre, run)
    assert [entries(home, "withheld")[0]["outcome"] for home in homes] == ["unsent"] * 2
    assert [(tmp_path / f"calls-{site}").read_text().split() for site in sites] == [["1", "1"]] * 2
    centre.wait(lambda: not list(centre.folder.glob("*/permits/*.json")), "the deletion of the permits")
