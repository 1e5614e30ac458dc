"""The real worker process with fake sites, through pyinfra's ``@fake`` connector."""

import json

import pytest

from edge.fleet.rollout.plan import planned
from fl.errors import ProcessError
from tests.support.fleet import made
from tests.support.fleet.fake_centre import FakeCentre, roll

pytestmark = pytest.mark.timeout(600)


def test_the_first_rollout_installs_a_site_and_the_second_changes_nothing(tmp_path):
    session = made.fake_fleet(tmp_path, {"a": {}})
    centre = FakeCentre(session)
    state = roll(session, centre)
    assert state.counts() == {"done": 1}, state
    assert centre.tokens == ["a"]
    site = made.site_state(session, "a")
    assert site["installed"] == ["fedfleet-certificates.timer", "k3s", "namespace-fl-system"]
    assert "secret/fl-site-join" not in site["objects"]
    done = len(site["log"])
    assert roll(session).counts() == {"unchanged": 1}
    assert len(made.site_state(session, "a")["log"]) == done


def test_a_plan_queries_the_host_once_and_changes_nothing(tmp_path):
    session = made.fake_fleet(tmp_path, {"a": {}})
    with session.connect(executes=False) as connections:
        (answer,) = connections.each(["a"], "plan", parallel=1)
    plan = planned(session.wanted["a"], answer.result, "0.7.1")
    assert set(plan.changes) == {"host", "cluster", "image", "helm", "identity"}
    assert "upload the bundle's files" in plan.changes["host"]
    assert any("upgrade --install" in command for command in plan.commands)
    assert "+  id: a" in plan.diff
    assert made.site_state(session, "a")["log"] == []
    assert made.site_state(session, "a")["asked"] == 1  # the survey; no operation asked again


def test_a_worker_that_exits_is_an_error_that_names_its_log(tmp_path):
    session = made.fake_fleet(tmp_path, {"a": {}}, natures={"a": {"dies": True}})
    with pytest.raises(ProcessError), session.connect(executes=True) as connections:
        list(connections.each(["a"], "stage", parallel=1))


@pytest.mark.extended
def test_sites_with_failures_are_upgraded_rolled_back_and_resumed(tmp_path):
    """``benchmarks.fleet rollout_500`` has the full size."""
    sites = {
        f"s{number:03}": {
            "distro": "existing",
            "kubernetes": {"kubeconfig": "/etc/kubernetes/admin.conf"},
            "labels": {"ring": "canary"} if number < 5 else {},
        }
        for number in range(25)
    }
    waves = [{"name": "canary", "select": {"ring": "canary"}}, {"name": "rest", "parallel": 8}]
    rollout = {"soak_s": 0, "gate_s": 60, "waves": waves, "abort": {"failed": 0.25, "unhealthy": 1}, "rollback": "wave"}
    rollout["max_unreachable"] = 0.1
    natures = {f"s{number:03}": {"unreachable": True} for number in (10, 11)}
    natures |= {f"s{number:03}": {"fails": {"images import": "ctr: no space left on device"}} for number in (15, 16)}
    natures["s020"] = {"no_sudo": True}
    natures["s021"] = {"wrong_key": True}
    session = made.fake_fleet(tmp_path, sites, natures=natures, rollout=rollout)
    state = roll(session)
    assert state.status == "completed", state.reason
    assert state.counts() == {"done": 19, "deferred": 2, "failed": 4}
    assert "no space left on device" in state.sites["s015"].reason
    assert "sudo was refused" in state.sites["s020"].reason

    # The two come online and the four are fixed. A resume upgrades only those.
    session = made.fake_fleet(tmp_path, sites, rollout=rollout)
    state = session.store.load()
    for name in state.of("deferred", "failed"):
        state.sites[name].status = "waiting"
    state.waves[1].is_done = False
    assert roll(session, state=state).counts() == {"done": 25}

    # A release whose pods do not become ready at one canary: nobody else is touched.
    newer = {"release": {"version": "0.7.2", "bundle": "bundle"}, "rollout": rollout | {"gate_s": 1}}
    session = made.fake_fleet(tmp_path, sites, **newer)
    made.FakeSession.natures = {"s003": {"sick": session.wanted["s003"].digest}}
    state = roll(session)
    assert state.status == "rolled back"
    assert state.counts() == {"rolled back": 5, "waiting": 20}
    revisions = made.site_state(session, "s003")["revisions"]
    assert json.dumps(revisions).count("Rollback to 1") == 1
