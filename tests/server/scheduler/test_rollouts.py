"""The rollout of a release: canaries, the soak, failures, withdrawals, and the sites that come and go meanwhile."""

import json
import os

import pytest

from fl.errors import BusyError, ConfigError
from server import backup
from server.home import Home
from server.registry import releases as registry
from server.scheduler.publishers import AuditWatch
from server.scheduler.rollouts import KEEP_UNUSED_S, Rollouts
from server.store import releases
from tests.support.control_planes import OPERATOR
from tests.support.releases import LABELS, NORTH, Fleet

HOUR_S = 3600


@pytest.fixture
def fleet(tmp_path):
    made = Fleet(tmp_path)
    yield made
    made.store.close()


@pytest.fixture
def soaking(fleet):
    """v1 is everywhere, and both canaries have just activated v2."""
    fleet.roll_out(1)
    fleet.release(2, canary=NORTH, soak_s=HOUR_S)
    for site in ("berlin", "oslo"):
        fleet.report(site, 2, "active", previous=1, has_traffic=True)
    assert fleet.advance().soak_ends_s == fleet.now_s + HOUR_S
    return fleet


def test_a_release_reaches_the_canaries_and_after_the_soak_all_sites(fleet):
    events = []
    fleet.control_plane.live.on_publish, watch = events.append, AuditWatch(fleet.store, fleet.control_plane.live)
    fleet.release(canary=NORTH, soak_s=HOUR_S)
    assert fleet.versions() == {"berlin": 1, "oslo": 1, "lyon": 0}
    fleet.report("berlin", 1, "active", has_traffic=True)
    fleet.report("oslo", 1, "shadow")
    fleet.wait(2 * HOUR_S)
    assert (fleet.advance().reason, fleet.advance().soak_ends_s) == ("waiting for oslo", None)
    fleet.report("oslo", 1, "active", has_traffic=True)
    fleet.advance()
    fleet.wait(HOUR_S - 1)
    assert (fleet.advance().state, fleet.assigned("lyon")) == ("canary", (0, ()))
    fleet.wait(1)
    assert (fleet.advance().state, fleet.assigned("lyon")) == ("rolling_out", (1, ()))
    fleet.report("lyon", 1, "active")
    assert fleet.advance().state == "completed"
    watch.poll()
    published = [change for change in events if change.topic == "release"]
    assert {(change.name, change.project) for change in published} == {("production", "default")}
    assert [json.loads(change.text)["event"].removeprefix("release.") for change in published] == [
        *("started", "site_active", "site_active", "soaking", "continued", "site_active", "completed")
    ]


@pytest.mark.parametrize("state", ["refused", "failed", "rolled_back"])
def test_one_canary_failure_halts_the_rollout_and_returns_the_other_canaries(soaking, state):
    soaking.report("oslo", 2, state, active=1, reason="4.1 % errors")
    with pytest.raises(ConfigError, match="cannot be continued: canary oslo"):
        soaking.actions.releases.continue_rollout(OPERATOR, "production", "default", 2)
    row = soaking.advance()
    assert row.state == "halted"
    assert row.reason.endswith("4.1 % errors")
    assert {site: soaking.assigned(site) for site in LABELS} == dict.fromkeys(LABELS, (1, (2,)))
    failure, halt = soaking.audited()[-2:]
    assert (failure.who, failure.action, failure.after["state"]) == ("oslo", "release.site_failed", state)
    assert (halt.action, halt.after["number"]) == ("release.halt", 2)


def test_too_little_traffic_waits_for_the_operator_even_if_traffic_comes_later(soaking):
    soaking.report("oslo", 2, "active", has_traffic=False)
    soaking.wait(HOUR_S)
    assert soaking.advance().reason == "too little traffic during the soak at oslo"
    soaking.report("oslo", 2, "active", has_traffic=True)
    assert (soaking.advance().state, soaking.assigned("lyon")) == ("waiting", (1, ()))
    for _ in range(2):
        soaking.actions.releases.continue_rollout(OPERATOR, "production", "default", 2)
    assert soaking.assigned("lyon") == (2, ())
    assert [row.action for row in soaking.audited()[-2:]] == ["release.wait", "release.continue"]


def test_a_waiting_rollout_still_halts_on_a_rollback(soaking):
    soaking.wait(HOUR_S, offline=["oslo"])
    assert soaking.advance().reason == "offline or quarantined at the end of the soak: oslo"
    soaking.report("oslo", 2, "rolled_back", active=1)
    assert soaking.advance().state == "halted"


def test_canaries_can_reconnect_after_a_restart_of_the_centre_before_they_count_as_offline(soaking):
    soaking.wait(2 * HOUR_S, offline=LABELS)
    assert soaking.advance(is_starting=True).state == "canary"
    soaking.wait(10)
    assert soaking.advance(is_starting=True).state == "rolling_out"


def test_a_rollout_that_loses_all_its_canaries_does_not_continue_by_itself(soaking):
    soaking.registry.revoke("berlin", "stolen")
    soaking.report_models("oslo", ())
    soaking.wait(HOUR_S)
    assert soaking.advance().state == "waiting"
    assert soaking.versions() == {"berlin": 0, "oslo": 0, "lyon": 1}


def test_without_a_soak_the_canaries_need_no_traffic(fleet):
    fleet.release(canary={"region": "south"})
    fleet.report("lyon", 1, "active")
    assert fleet.advance().state == "rolling_out"


def test_only_online_sites_that_allow_the_model_become_canaries(fleet):
    fleet.enrol("bergen", NORTH, serving=False)
    with pytest.raises(ConfigError, match="no site with the labels region=east"):
        fleet.release(canary={"region": "east"})
    fleet.wait(HOUR_S, offline=["oslo"])
    with pytest.raises(ConfigError, match="is offline or quarantined"):
        fleet.release(canary=NORTH, sites=["oslo", "lyon"])
    assert fleet.release(canary=NORTH).canaries == ("berlin",)


def test_a_second_release_is_refused_during_the_canary_phase(soaking):
    with pytest.raises(BusyError, match="v2 is still in its canary phase"):
        soaking.release(3)


def test_a_rollback_after_the_canary_phase_affects_one_site_until_none_serves_the_release(fleet):
    fleet.roll_out(1)
    fleet.roll_out(2)
    for site in ("berlin", "oslo"):
        fleet.report(site, 2, "rolled_back", active=1)
        assert (fleet.advance().state, fleet.assigned("lyon")) == ("completed", (2, ()))
    fleet.report("lyon", 2, "rolled_back", active=1)
    assert fleet.advance().reason.startswith("3 sites failed")
    fleet.enrol("rome")
    assert fleet.assigned("rome") == (1, (2,))


def test_offline_and_new_sites_do_not_delay_a_rollout_and_receive_it_later(fleet):
    fleet.wait(HOUR_S, offline=["lyon"])
    fleet.release()
    fleet.report("berlin", 1, "active")
    fleet.report("oslo", 1, "refused")
    assert (fleet.advance().state, fleet.advance().reason) == ("completed", "failed at oslo; not yet at lyon")
    fleet.enrol("rome")
    assert fleet.assigned("lyon") == fleet.assigned("rome") == (1, ())


def test_a_site_can_download_only_an_artifact_that_it_is_assigned(fleet):
    fleet.enrol("old", serving=False)
    fleet.report_models("old", None)
    fleet.enrol("unselected")
    fleet.enrol("revoked")
    fleet.report("oslo", project="xray")
    fleet.registry.quarantine("lyon", "suspicious")
    others = ["old", "oslo", "lyon", "revoked"]
    digest = fleet.release(sites=["berlin", *others]).digest
    fleet.registry.revoke("revoked", "stolen")
    with fleet.store.read() as session:
        assert registry.file_for(session, fleet.home, "berlin", digest).read_bytes() == b"artifact 1"
        for site in (*others, "unselected"):
            assert registry.file_for(session, fleet.home, site, digest) is None, site
            assert registry.version_of(session, site) == 0


def test_a_quarantined_site_receives_withdrawals_but_no_new_version(fleet):
    def version():
        with fleet.store.read() as session:
            return registry.version_of(session, "lyon")

    fleet.roll_out(1)
    before = version()
    fleet.registry.quarantine("lyon", "suspicious")
    assert version() == before
    fleet.release(2)
    fleet.actions.releases.withdraw(OPERATOR, "production", "default", 1)
    assert fleet.assigned("lyon") == (0, (1,))
    assert version() not in (0, before)


def test_rolling_an_alias_back_withdraws_only_the_release_of_the_model_that_it_leaves(fleet):
    fleet.roll_out(1)
    fleet.roll_out(2)
    fleet.promote(3)
    fleet.actions.models.roll_back_alias(OPERATOR, "production")
    assert fleet.assigned("lyon") == (2, ())
    fleet.actions.models.roll_back_alias(OPERATOR, "production")
    assert fleet.assigned("lyon") == (1, (2,))
    assert [row.state for row in fleet.serving().releases] == ["withdrawn", "completed"]


def test_reports_are_audited_only_when_they_change_and_only_for_real_releases(fleet):
    fleet.roll_out(1)
    before = len(fleet.audited())
    for requests in (10, 20):
        fleet.report("lyon", 1, "active", requests=requests, drift=("crp",))
    fleet.report("oslo", 7, "rolled_back")
    assert [(row.action, row.after["inputs"]) for row in fleet.audited()[before:]] == [("model.drift", ["crp"])]
    assert {site.site: site.requests for site in fleet.serving().sites}["lyon"] == 20


def test_the_next_number_exceeds_what_sites_have_seen_but_a_site_cannot_exhaust_the_numbers(fleet):
    fleet.report("oslo", 7, "active")
    fleet.report("lyon", 2**31 - 1, "active")
    assert fleet.release().number == 8


def test_a_restored_centre_has_its_artifacts_and_reuses_no_number(fleet, tmp_path):
    first = fleet.roll_out(1)
    backup.write(fleet.home, tmp_path / "backup.tar.gz")
    lost = fleet.roll_out(2)
    backup.restore(tmp_path / "backup.tar.gz", restored := Home(tmp_path / "restored"))
    store = restored.open_store()
    with store.read() as session:
        assert registry.file_for(session, restored, "lyon", first.digest).read_bytes() == b"artifact 1"
        assert releases.next_number(session, "default", "production") > lost.number
        assert releases.next_number(session, "default", "first-released-after-the-backup") > 1
    store.close()


def test_pruning_keeps_recent_files_and_those_that_a_withdrawal_would_need(fleet):
    rows = [fleet.roll_out(1), fleet.roll_out(2), fleet.roll_out(3), fleet.release(1), fleet.release(2, sites=["lyon"])]
    fleet.actions.releases.withdraw(OPERATOR, "production", "default", 4)
    (partial := fleet.home.artifacts / "default" / ".killed.part").touch()
    for path in fleet.home.artifacts.glob("*/*"):
        os.utime(path, (fleet.now_s - KEEP_UNUSED_S - 1,) * 2)
    fleet.signed(b"not released yet")
    Rollouts(fleet.store, fleet.home, now=fleet.now).tick()
    assert [row.number for row in rows if fleet.home.artifact("default", row.digest).exists()] == [2, 3, 5]
    assert not partial.exists()
    assert len(list(fleet.home.artifacts.glob("*/*"))) == 4


def test_fl_up_can_forget_sites_that_served_a_model(fleet):
    fleet.roll_out(1)
    fleet.registry.forget_sites()
    assert (fleet.serving().sites, fleet.serving().next_number) == ((), 2)
