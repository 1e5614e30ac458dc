"""The states of requests and the turns of runs, through a real gateway between scripted ServerApps and links."""

import time

import pytest

from fl.link import link_pb2 as link
from server import activity
from server.gateway import presence, request_states
from server.gateway.routing import progress, router, turns
from tests.support.gateway.direct import delivered, id_of, reply_to
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _writes_at_once(monkeypatch):
    monkeypatch.setattr(request_states, "LISTED_AFTER_S", 0.0)
    monkeypatch.setattr(request_states, "WRITE_EVERY_S", 0.0)


@pytest.fixture
def site(centre):
    with centre.link() as made:
        yield made


@pytest.fixture
def other(centre):
    with centre.serverapp() as made:
        yield made


def listed(centre, app):
    return [request for request in activity.load(centre.home, time.time()) if request.run_id == app.run_id]


def test_nothing_is_written_for_requests_that_are_answered_soon(centre, app, site, monkeypatch):
    monkeypatch.setattr(request_states, "LISTED_AFTER_S", 600.0)
    app.await_state(delivered(app, site), "starting")
    (centre.home / activity.FILE).unlink(missing_ok=True)
    app.await_state(app.submit(site), "behind")
    assert not (centre.home / activity.FILE).exists()


def test_a_request_has_the_state_that_its_site_reports_and_others_wait_for_it(centre, app, other, site):
    message = delivered(app, site, stage="mask")
    app.await_state(message, "starting")
    site.report(message, "working", tenths=4)
    site.report(message, "working", tenths=2)
    site.report(message, "not a state", tenths=9)
    app.await_state(message, "working")
    app.await_state(app.submit(site), "behind")
    other.await_state(other.submit(site), "queued")
    working, behind, queued = *listed(centre, app), *listed(centre, other)
    assert (working.site, working.round, working.stage, working.fraction) == (site.site.site, 1, "mask", 0.4)
    assert working.submitted_s <= working.started_s < working.working_s == working.since_s
    assert (behind.busy_with, queued.busy_with, queued.started_s) == (0, app.run_id, None)
    site.report(message, "working", tenths=4000)
    wait_until(lambda: listed(centre, app)[0].fraction == 1.0)


@pytest.mark.parametrize("cause", ["frozen runner", "frozen link", "disconnected"])
def test_silence_extends_to_the_requests_that_are_queued_at_the_site(app, other, site, monkeypatch, cause):
    message = delivered(app, site)
    site.report(message, "working")
    other.await_state(waiting := other.submit(site), "queued")
    if cause == "frozen runner":
        site.report(message, "silent")
    elif cause == "frozen link":
        monkeypatch.setattr(progress, "SILENT_AFTER_S", 0.0)
    else:
        monkeypatch.setattr(progress, "SILENT_AFTER_S", 3600.0)
        monkeypatch.setattr(presence, "GRACE_S", 0.0)
        site.close()
    app.await_state(message, "silent")
    other.await_state(waiting, "silent")


def test_a_site_cannot_stop_its_clock_or_report_for_another_site(centre, app, other, site):
    message = delivered(app, site)
    site.report(message, "queued")
    centre.link().report(message, "working")
    other.await_state(other.submit(site), "queued")
    assert listed(centre, app)[0].state == "starting"


def test_a_serverapp_that_reconnects_gets_all_states_again(centre, app, site):
    app.await_state(message := delivered(app, site), "starting")
    again = centre.serverapp(app.run_id)
    again.send(messages=[message], is_synced=True)
    again.await_state(message, "starting")


def test_runs_take_turns_and_a_message_that_does_not_train_goes_first(centre, app, other, site):
    running = delivered(app, site)
    app.await_state(second := app.submit(site), "behind")
    other.await_state(training := other.submit(site), "queued")
    third = centre.serverapp()
    third.await_state(query := third.submit(site, message_type="query"), "queued")
    for expected in (query, training, second):
        site.send(reply_to(running))
        running = site.next()
        assert running == expected


def test_training_waits_briefly_for_the_next_stage_of_a_secure_round(centre, app, other, site, monkeypatch):
    advertise = delivered(app, site, stage="advertise")
    other.await_state(training := other.submit(site), "queued")
    site.send(reply_to(advertise))
    app.outcome()
    wait_until(lambda: not listed(centre, app))
    assert [(request.state, request.busy_with) for request in listed(centre, other)] == [("queued", app.run_id)]
    share = delivered(app, site, stage="share")
    monkeypatch.setattr(turns, "MAX_HOLD_S", 0.1)
    site.send(reply_to(share))
    assert site.next() == training


def test_training_does_not_wait_for_the_next_stage_of_a_run_that_has_stopped(centre, app, other, site, monkeypatch):
    monkeypatch.setattr(router, "RECONNECT_S", 600.0)
    monkeypatch.setattr(turns, "MAX_HOLD_S", 600.0)
    monkeypatch.setattr(turns, "MAX_DELAY_S", 600.0)
    advertise = delivered(app, site, stage="advertise")
    training = other.submit(site)
    other.await_state(training, "queued")
    site.send(reply_to(advertise))
    app.outcome()
    app.close()
    assert site.next() == training


def test_a_site_cannot_stop_its_clock_with_work_for_a_run_that_does_not_continue(centre, app, other, site):
    kept = link.KeptWork(run="no such run", run_id=5, is_running=True)
    assert site.report(delivered(app, site), "queued", kept=[kept]).unwanted == [5]
    other.await_state(other.submit(site), "queued")
    assert listed(centre, app)[0].state == "starting"


def test_the_messages_of_an_exiting_serverapp_are_interrupted_and_not_withdrawn(app, site):
    for is_closing in (False, True):
        app.send(cancelled=[id_of(delivered(app, site))], is_closing=is_closing)
        assert site.next().is_interrupted is is_closing
