"""Rollout logic: waves, health gates, deferral, abort, rollback, pause and resume."""

import datetime
import json
import tarfile
import types

import pytest
import yaml

from edge.fleet import bundle
from edge.fleet import rollout as machine
from edge.fleet.centre import CentreSiteStatus
from edge.fleet.commands import live
from edge.fleet.commands.session import open_fleet
from edge.fleet.gate import HealthGate
from edge.fleet.rollout import Rollout
from edge.fleet.rollout.state import begin
from edge.status.conformance import as_document
from edge.status.selftest import Check
from fl.errors import BusyError, UnreachableError
from tests.support.fleet import made
from tests.support.fleet.fake_hosts import FakeHosts

SITES = {f"s{number}": {"labels": {"ring": "canary"} if number < 2 else {}} for number in range(8)}


class Centre:
    """A centre that reports all sites online with the right version, unless configured otherwise."""

    def __init__(self, *, seen=None, rounds=({},), smoke=""):
        self.seen, self.rounds, self.smoke_result = seen, list(rounds), smoke
        self.smokes, self.tokens, self.asked = [], [], 0

    def version(self):
        return "0.7.1"

    def sites(self):
        return {name: CentreSiteStatus(True, "0.7.1") for name in SITES} | (self.seen or {})

    def open_rounds(self):
        self.asked += 1
        return self.rounds.pop(0) if len(self.rounds) > 1 else self.rounds[0]

    def join_token(self, site):
        self.tokens.append(site)
        return f"token-of-{site}"

    def smoke(self, run_file, sites, timeout_s):
        self.smokes.append(sorted(sites))
        return self.smoke_result


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(machine, "POLL_S", 0.01)


@pytest.fixture
def fleet(tmp_path):
    """Open a fleet with changes to its rollout."""
    bundle.build(made.bundle_source(tmp_path / "source"), tmp_path / "bundle")

    def fleet(sites=SITES, **changes):
        rollout = {"soak_s": 0, "gate_s": 0.5, "waves": [{"name": "canary", "select": {"ring": "canary"}}]} | changes
        (tmp_path / "fleet.yaml").write_text(yaml.safe_dump(made.fleet_values(sites, rollout=rollout)))
        return open_fleet(tmp_path / "fleet.yaml", home=tmp_path / "home")

    return fleet


def roll(session, hosts, centre=None, state=None, *, force=False):
    state = state or begin(session.fleet, session.wanted, force=force)
    said = []
    Rollout(session.fleet, session.wanted, state, session.store, hosts, centre or Centre(), say=said.append).run()
    assert session.store.load() == state  # the saved state matches the one in memory
    return state


def order(hosts, step):
    return [name for done, name in hosts.done if done == step]


def test_the_canary_wave_finishes_before_other_sites_are_touched(fleet):
    session = fleet()
    hosts = FakeHosts(session)
    state = roll(session, hosts)
    assert state.status == "completed"
    assert state.counts() == {"done": 8}
    first_of_rest = hosts.done.index(("stage", "s2"))
    assert hosts.done.index(("health", "s0")) < first_of_rest
    assert hosts.done.index(("health", "s1")) < first_of_rest


def test_a_second_rollout_changes_nothing_and_makes_no_smoke_run(fleet, tmp_path):
    (tmp_path / "smoke.toml").touch()
    session = fleet(smoke="smoke.toml")
    hosts, centre = FakeHosts(session), Centre()
    assert roll(session, hosts, centre).counts() == {"done": 8}
    assert centre.smokes == [["s0", "s1"]]  # the canaries, and nobody else
    assert roll(session, hosts, centre).counts() == {"unchanged": 8}
    assert len(centre.smokes) == 1


def test_an_unhealthy_canary_stops_the_rollout_and_its_wave_is_rolled_back(fleet):
    session = fleet()
    before = {name: {"runs": "old"} for name in SITES}
    hosts = FakeHosts(session, before | {"s1": {"runs": "old", "sick": "CrashLoopBackOff"}})
    state = roll(session, hosts)
    assert state.status == "rolled back"
    assert "s1 not healthy: pod fl-site-0 is not ready: CrashLoopBackOff" in state.reason
    assert state.of("rolled back") == ["s0", "s1"]
    assert set(state.of("waiting")) == set(SITES) - {"s0", "s1"}
    assert set(hosts.running.values()) == {"old"}


@pytest.mark.parametrize(
    ("scope", "back"),
    [("none", []), ("site", ["s5"]), ("wave", ["s2", "s3", "s4", "s5", "s6", "s7"]), ("all", list(SITES))],
)
def test_a_rollback_has_its_scope(fleet, scope, back):
    session = fleet(rollback=scope)
    natures = {name: {"runs": "old"} for name in SITES} | {"s5": {"runs": "old", "sick": "Error"}}
    hosts = FakeHosts(session, natures)
    roll(session, hosts)
    assert [name for name in SITES if hosts.running[name] == "old"] == back


def test_a_log_shows_what_the_gate_waits_for(fleet, monkeypatch, capsys):
    monkeypatch.setattr(live, "_REPORT_EVERY_S", 0)
    session = fleet()
    hosts = FakeHosts(session, {"s1": {"sick": "Pending"}})
    state = begin(session.fleet, session.wanted, force=False)
    with live.live_progress(state) as (say, changed):
        Rollout(session.fleet, session.wanted, state, session.store, hosts, Centre(), say=say, changed=changed).run()
    lines = capsys.readouterr().err.splitlines()
    assert "s0: running the conformance test" in lines
    assert "s1: pod fl-site-0 is not ready: Pending" in lines
    assert not any(site.step for site in state.sites.values())


def test_a_site_without_a_release_before_has_none_after_its_rollback(fleet):
    session = fleet()
    hosts = FakeHosts(session, {"s0": {"sick": "Error"}})
    roll(session, hosts)
    assert hosts.running["s0"] is None


def test_a_pod_that_restarts_during_the_soak_is_unhealthy(fleet):
    session = fleet(soak_s=0.5)
    state = roll(session, FakeHosts(session, {"s0": {"restarts": True}}))
    assert "during the soak: pod fl-site-0 restarted" in state.reason


def test_a_site_whose_pods_are_offered_no_gpu_is_found_before_a_round_waits_for_one(fleet):
    session = fleet({"s0": {"gpu": {"count": 2}, "labels": {"ring": "canary"}}, "s1": {"gpu": {"count": 2}}})
    hosts = FakeHosts(session, {"s0": {"gpus": 2}, "s1": {"gpus": 0, "runs": "old"}})
    state = roll(session, hosts)
    assert state.of("done") == ["s0"]
    assert "s1 not healthy: pods are offered 0 of 2 nvidia.com/gpu: run fl fleet doctor" in state.reason


@pytest.mark.parametrize(
    ("seen", "words"),
    [
        (CentreSiteStatus(False, "0.7.1"), "the link is down"),
        (CentreSiteStatus(True, "0.7.0"), "the site reports 0.7.0, not 0.7.1"),
        (CentreSiteStatus(True, "0.7.1", needs_upgrade=True), "still needs an upgrade"),
        (CentreSiteStatus(True, ""), "reports no version"),
    ],
)
def test_the_link_must_be_up_with_the_right_version(fleet, seen, words):
    session = fleet()
    state = roll(session, FakeHosts(session), Centre(seen={"s0": seen}))
    assert words in state.reason


def test_an_unreachable_site_is_deferred_and_blocks_no_other(fleet):
    session = fleet(max_unreachable=0.2)
    hosts = FakeHosts(session, {"s3": {"unreachable": {"stage"}}})
    state = roll(session, hosts)
    assert state.status == "completed"
    assert state.sites["s3"].status == "deferred"
    assert state.counts()["done"] == 7
    assert order(hosts, "stage").count("s3") == 2  # once more at the end


def test_a_site_that_disconnects_during_its_upgrade_is_deferred_and_retried(fleet):
    session = fleet(max_unreachable=0.2)
    hosts = FakeHosts(session, {"s3": {"unreachable": {"release"}}})
    state = roll(session, hosts)
    assert state.sites["s3"].status == "deferred"
    hosts.natures = {}
    state.sites["s3"].status = "waiting"
    state.waves[1].is_done = False
    assert roll(session, hosts, state=state).counts() == {"done": 8}


def test_a_site_that_disconnects_after_its_upgrade_causes_no_rollback(fleet):
    session = fleet(gate_s=30)
    hosts = FakeHosts(session, {"s0": {"unreachable": {"health"}}})
    state = roll(session, hosts)
    assert state.status == "completed"
    assert "unreachable since its upgrade" in state.sites["s0"].reason


def test_many_unreachable_sites_pause_the_rollout_before_anything_changes(fleet):
    session = fleet(max_unreachable=0.2)
    hosts = FakeHosts(session, {name: {"unreachable": {"stage"}} for name in ("s0", "s1")})
    state = roll(session, hosts)
    assert (state.status, order(hosts, "release")) == ("paused", [])
    assert "2 of 8 sites are unreachable" in state.reason


def test_failures_below_the_bound_do_not_stop_a_wave(fleet):
    session = fleet(abort={"failed": 2, "unhealthy": 1})
    state = roll(session, FakeHosts(session, {"s4": {"fails": {"release": "no space left on device"}}}))
    assert state.status == "completed"
    assert state.sites["s4"].reason == "no space left on device"
    assert state.counts() == {"done": 7, "failed": 1}


def test_failures_at_the_bound_stop_it(fleet):
    session = fleet(abort={"failed": 2, "unhealthy": 1})
    fails = {name: {"runs": "old", "fails": {"release": "no"}} for name in ("s4", "s5")}
    state = roll(session, FakeHosts(session, {name: {"runs": "old"} for name in SITES} | fails))
    assert state.status == "rolled back"
    assert "s4, s5 failed: no" in state.reason


def test_an_upgrade_waits_for_the_open_round(fleet):
    session = fleet()
    centre = Centre(rounds=[{"run": 4}, {"run": 4}, {}])
    assert roll(session, FakeHosts(session), centre).status == "completed"
    assert centre.asked >= 4


def test_the_wait_for_a_round_is_announced_once_however_slow_the_centre_is(fleet, monkeypatch):
    monkeypatch.setattr(machine, "POLL_S", 0.0)  # so that each query takes longer than the polling interval
    session, centre, said = fleet(), Centre(rounds=[{"run": 4}, {"run": 4}, {}]), []
    state = begin(session.fleet, session.wanted, force=False)
    Rollout(session.fleet, session.wanted, state, session.store, FakeHosts(session), centre, say=said.append).run()
    assert sum("round 4" in line for line in said) == 1


def test_an_upgrade_starts_once_the_next_round_has_opened(fleet):
    session = fleet()
    centre = Centre(rounds=[{"run": 4}, {"run": 4}, {"run": 5}, {"run": 5}, {"run": 6}])
    assert roll(session, FakeHosts(session), centre).status == "completed"


def test_a_round_that_never_closes_pauses_the_rollout(fleet):
    session = fleet(round_wait_s=0)
    hosts = FakeHosts(session)
    state = roll(session, hosts, Centre(rounds=[{"run": 4}]))
    assert (state.status, order(hosts, "release")) == ("paused", [])
    assert "round 4 of run is still open" in state.reason


class UpgradedCentre(Centre):
    """A centre for which a site needs an upgrade as long as it runs the old release."""

    def __init__(self, hosts, before, **options):
        super().__init__(**options)
        self.hosts, self.before = hosts, before

    def sites(self):
        return super().sites() | {name: self.before for name in SITES if self.hosts.running[name] == "old"}


OUTDATED = CentreSiteStatus(True, "0.7.1", needs_upgrade=True)
REFUSED = CentreSiteStatus(False, "0.4.0", needs_upgrade=True)


@pytest.mark.parametrize("before", [OUTDATED, REFUSED], ids=["outdated", "refused"])
def test_sites_that_need_an_upgrade_get_it_while_a_run_waits_for_them(fleet, tmp_path, before):
    (tmp_path / "smoke.toml").touch()
    session = fleet(round_wait_s=0, smoke="smoke.toml")
    hosts = FakeHosts(session, {name: {"runs": "old"} for name in SITES})
    centre = UpgradedCentre(hosts, before, rounds=[{"run": 4}])
    assert roll(session, hosts, centre).counts() == {"done": 8}
    assert centre.smokes == [["s0", "s1"]]


def test_a_wave_with_a_working_site_still_waits_for_its_round(fleet):
    session = fleet(round_wait_s=0)
    state = roll(session, FakeHosts(session), Centre(seen={"s0": OUTDATED}, rounds=[{"run": 4}]))
    assert state.status == "paused"


def test_a_wave_that_is_outdated_again_counts_as_rolled_back(fleet):
    session = fleet()
    hosts = FakeHosts(session, {name: {"runs": "old"} for name in SITES} | {"s1": {"runs": "old", "sick": "Error"}})
    state = roll(session, hosts, UpgradedCentre(hosts, OUTDATED))
    assert (state.status, state.counts()) == ("rolled back", {"rolled back": 2, "waiting": 6})


def test_an_outdated_bundle_is_rolled_out_without_a_smoke_run(fleet, tmp_path):
    (tmp_path / "smoke.toml").touch()
    with tarfile.open(tmp_path / "source/chart.tgz", "w:gz") as chart:
        (tmp_path / "Chart.yaml").write_text("name: fl-site\n")
        chart.add(tmp_path / "Chart.yaml", "fl-site/Chart.yaml")
    bundle.build(tmp_path / "source/bundle.yaml", tmp_path / "bundle")
    session, centre = fleet(smoke="smoke.toml"), Centre(seen=dict.fromkeys(SITES, OUTDATED), smoke="no site")
    assert roll(session, FakeHosts(session), centre).counts() == {"done": 8}
    assert centre.smokes == []


def test_force_waits_for_no_round(fleet):
    session = fleet(round_wait_s=0)
    assert roll(session, FakeHosts(session), Centre(rounds=[{"run": 4}]), force=True).status == "completed"


def test_a_failed_smoke_run_rolls_the_canaries_back(fleet, tmp_path):
    (tmp_path / "smoke.toml").touch()
    session = fleet(smoke="smoke.toml")
    hosts = FakeHosts(session, {name: {"runs": "old"} for name in SITES})
    state = roll(session, hosts, Centre(smoke="run 7 failed"))
    assert state.status == "rolled back"
    assert state.reason == "wave canary: the smoke run failed: run 7 failed"
    assert set(hosts.running.values()) == {"old"}


def test_a_new_site_gets_one_token_which_is_then_deleted(fleet):
    session = fleet()
    hosts, centre = FakeHosts(session, {"s2": {"enrolled": False}}), Centre()
    assert roll(session, hosts, centre).status == "completed"
    assert centre.tokens == ["s2"]
    assert hosts.tokens["s2"] == "token-of-s2"
    assert order(hosts, "enrolled") == ["s2"]
    assert "token-of" not in (session.store.directory / "rollout.json").read_text()


ASKING = CentreSiteStatus(False, "", is_waiting=True, fingerprint="ab12")


class Careful(Centre):
    """A centre that approves no site automatically."""

    def join_token(self, site):
        self.seen = {**(self.seen or {}), site: ASKING}
        return super().join_token(site)


def test_a_canary_wave_without_an_approved_site_pauses_with_the_reason(fleet):
    session = fleet()
    hosts, centre = FakeHosts(session, {name: {"enrolled": False} for name in ("s0", "s1")}), Careful()
    state = roll(session, hosts, centre)
    command = "keys ab12, confirmed by the site: fl server site approve s0 --fingerprint ab12"
    assert (state.status, state.reason) == ("paused", f"wave canary is waiting for approval of s0, s1: {command}")
    assert state.counts() == {"waiting for approval": 2, "waiting": 6}
    assert "roll_back" not in {do for do, _ in hosts.done}
    # Later one site is approved, which tests the release. The other may take longer.
    centre.seen = {"s1": ASKING}
    hosts.natures = {"s1": {"enrolled": False}}
    state.reopen()
    roll(session, hosts, centre, state=state)
    assert (state.status, state.counts()) == ("completed", {"done": 7, "waiting for approval": 1})
    assert centre.tokens == ["s0", "s1"]  # a site with a pending join request keeps its token


def test_a_site_approved_during_the_gate_gets_the_full_time_to_become_healthy():
    watch = HealthGate(["s0"], soak_s=0, gate_s=10, at_s=0)
    watch.record_join_request("s0", "fl server site approve s0", at_s=9)
    watch.record_check("s0", "pod fl-site-0 is not ready", {})
    assert not watch.is_over(18)
    watch.record_check("s0", "", {})
    assert watch.is_over(19)
    assert watch.unhealthy == {}


def test_a_join_request_with_other_keys_gets_a_warning(fleet):
    session = fleet()
    hosts = FakeHosts(session, {"s0": {"enrolled": False, "keys": "ff00"}})
    reason = roll(session, hosts, Careful()).sites["s0"].reason
    assert reason == "the join request has the keys ab12, but the site has ff00: do not approve it"


def test_a_rollback_of_its_wave_leaves_a_site_that_waits_for_approval(fleet):
    session = fleet()
    natures = {"s0": {"enrolled": False}, "s1": {"runs": "old", "sick": "CrashLoopBackOff"}}
    hosts = FakeHosts(session, natures)
    state = roll(session, hosts, Careful())
    assert state.status == "rolled back"
    assert state.of("rolled back") == ["s1"]
    assert hosts.running["s0"] is not None


def test_without_a_centre_a_new_site_cannot_join(fleet):
    session = fleet()
    hosts = FakeHosts(session, {"s0": {"enrolled": False}})
    state = begin(session.fleet, session.wanted, force=False)
    Rollout(session.fleet, session.wanted, state, session.store, hosts, None, say=lambda line: None).run()
    assert "without a centre there is no join token" in state.reason


def test_a_site_outside_its_window_is_deferred(fleet):
    now = datetime.datetime.now(datetime.UTC)
    other_day = (now + datetime.timedelta(days=3)).strftime("%a")
    window = f"{other_day} 01:00-02:00 UTC"
    session = fleet(SITES | {"s7": {"window": window}})
    hosts = FakeHosts(session)
    state = roll(session, hosts)
    assert (state.status, state.sites["s7"].status) == ("completed", "deferred")
    assert state.sites["s7"].reason == f"outside its window, {window}"
    assert roll(session, hosts, force=True).counts() == {"unchanged": 7, "done": 1}


def test_a_pause_lets_sites_in_progress_finish_and_resume_continues(fleet):
    session = fleet()
    hosts = FakeHosts(session)
    stage = hosts.stage

    def pausing(name):
        if name == "s3":
            session.store.pause()
        return stage(name)

    hosts.stage = pausing
    state = roll(session, hosts)
    assert (state.status, state.reason) == ("paused", "fl fleet pause")
    assert [state.sites[name].status for name in ("s1", "s3", "s4")] == ["done", "staged", "waiting"]
    session.store.unpause()
    hosts.stage = stage
    state = roll(session, hosts, state=session.store.load())
    assert state.counts() == {"done": 8}
    assert order(hosts, "stage").count("s0") == 1  # finished work is not repeated


@pytest.mark.parametrize("step", ["stage", "release", "health"])
def test_a_rollout_killed_at_any_point_resumes_where_it_stopped(fleet, step):
    session = fleet()
    hosts = FakeHosts(session, {name: {"runs": "old"} for name in SITES})
    original = getattr(hosts, step)

    def killed(name, **more):
        result = original(name, **more)
        if name == "s4":
            raise KeyboardInterrupt
        return result

    setattr(hosts, step, killed)
    with pytest.raises(KeyboardInterrupt):
        roll(session, hosts)
    setattr(hosts, step, original)
    state = roll(session, hosts, state=session.store.load())
    assert state.counts() == {"done": 8}
    assert {site.before for site in state.sites.values()} == {1}  # the rollback target is unchanged


def test_a_failed_query_for_open_rounds_pauses_the_rollout(fleet):
    class Silent(Centre):
        def open_rounds(self):
            raise UnreachableError("no answer")

    session = fleet()
    state = roll(session, FakeHosts(session), Silent())
    assert (state.status, state.reason) == ("paused", "cannot query the centre for open rounds: no answer")


def test_two_rollouts_of_one_fleet_exclude_each_other(fleet):
    session = fleet()
    with session.store.lock, pytest.raises(BusyError):
        type(session.store.lock)(session.store.lock.path).acquire()


def test_the_history_lists_each_finished_rollout(fleet):
    session = fleet()
    hosts = FakeHosts(session)
    roll(session, hosts)
    roll(session, hosts)
    entries = list(session.store.history())
    assert [entry["sites"] for entry in entries] == [{"done": 8}, {"unchanged": 8}]
    with (session.store.directory / "history.jsonl").open("a") as file:
        file.write('{"id": "cut o')
    assert len(list(session.store.history())) == 2


class Renewing(Centre):
    """A centre at which a site is online as soon as it has a token."""

    def join_token(self, site):
        del self.seen[site]
        return super().join_token(site)


def test_a_site_whose_certificate_has_expired_gets_a_token_and_rejoins(fleet):
    session = fleet()
    hosts, centre = FakeHosts(session), Renewing(seen={"s3": CentreSiteStatus(False, "0.7.1", has_expired=True)})
    assert roll(session, hosts, centre).counts() == {"done": 8}
    assert (centre.tokens, hosts.rejoined, order(hosts, "enrolled")) == (["s3"], ["s3"], ["s3"])


@pytest.mark.parametrize("is_enrolled", [True, False])
def test_a_revoked_site_gets_no_token_and_does_not_stop_the_others(fleet, is_enrolled):
    session = fleet()
    hosts = FakeHosts(session, {"s0": {"enrolled": is_enrolled}})
    centre = Renewing(seen={"s0": CentreSiteStatus(False, "0.7.1", is_revoked=True)})
    state = roll(session, hosts, centre)
    assert (state.counts(), centre.tokens) == ({"failed": 1, "done": 7}, [])
    assert "s0" not in order(hosts, "release")
    assert "--site s0 --rejoin" in state.sites["s0"].reason


def test_a_revoked_site_is_readmitted_on_explicit_request(fleet):
    session = fleet()
    hosts, centre = FakeHosts(session), Renewing(seen={"s0": CentreSiteStatus(False, "0.7.1", is_revoked=True)})
    state = begin(session.fleet, session.wanted, force=False)
    state.sites["s0"].must_rejoin = True
    assert roll(session, hosts, centre, state).counts() == {"done": 8}
    assert (centre.tokens, hosts.rejoined, state.sites["s0"].must_rejoin) == (["s0"], ["s0"], False)


def test_no_token_is_issued_while_revocations_cannot_be_checked(fleet):
    class Silent(Centre):
        def sites(self):
            raise UnreachableError("no answer")

    session, centre = fleet(), Silent()
    state = roll(session, FakeHosts(session, {"s0": {"enrolled": False}}), centre)
    assert (state.status, centre.tokens) == ("paused", [])


def report(*checks):
    return json.dumps(as_document([Check("task", "ok", "it replied"), *checks]))


def test_a_failed_conformance_check_makes_the_site_unhealthy_without_a_second_attempt(fleet):
    session = fleet(rollback="none")
    hosts = FakeHosts(session, {"s1": {"outputs": [report(Check("dataset a", "failed", "denied", "chmod it"))]}})
    state = roll(session, hosts)
    assert state.of("unhealthy") == ["s1"]
    assert "dataset a: failed: denied; fix: chmod it" in state.reason
    assert order(hosts, "conformance") == ["s0", "s1"]


def test_each_site_is_tested_once_and_its_warnings_are_printed_and_saved(fleet):
    session = fleet(soak_s=0.05)
    checks = [Check("network policy", "warning", "not enforced", "load ip_set"), Check("gpu", "skipped", "busy")]
    hosts = FakeHosts(session, {"s1": {"outputs": [report(*checks)]}})
    state = begin(session.fleet, session.wanted, force=False)
    printed = []
    Rollout(session.fleet, session.wanted, state, session.store, hosts, Centre(), say=printed.append).run()
    assert state.counts() == {"done": 8}
    assert order(hosts, "conformance") == list(SITES)
    for line in ("network policy: warning: not enforced; fix: load ip_set", "gpu: not checked: busy"):
        assert f"s1: {line}" in printed
        assert line in session.store.load().sites["s1"].reason


@pytest.mark.parametrize(
    ("nature", "gate_s", "status"),
    [
        ({"outputs": ["error dialing backend"]}, 600, "done"),
        ({"outputs": ["error dialing backend"] * 1000}, 0.05, "unhealthy"),
        ({"outputs": ["Error from server (Forbidden): pods/exec"] * 1000}, 0.05, "done"),
        ({"unreachable": {"conformance"}}, 600, "deferred"),
        ({"fails": {"conformance": "the task image cannot compute on the GPU"}}, 600, "unhealthy"),
    ],
)
def test_a_conformance_test_without_a_result_is_judged_by_its_cause(fleet, nature, gate_s, status):
    session = fleet(rollback="none", gate_s=gate_s)
    assert roll(session, FakeHosts(session, {"s1": nature})).sites["s1"].status == status


def test_a_slow_conformance_test_does_not_use_up_another_sites_time(fleet, monkeypatch):
    clock = types.SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s, sleep=lambda seconds: None)
    monkeypatch.setattr(machine, "time", clock)

    class SlowHosts(FakeHosts):
        def conformance(self, name):
            clock.now_s += 500
            self.natures = {}
            return super().conformance(name)

    session = fleet(gate_s=60)
    assert roll(session, SlowHosts(session, {"s1": {"sick": "ContainerCreating"}})).counts() == {"done": 8}
