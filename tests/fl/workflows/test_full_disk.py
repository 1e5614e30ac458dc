"""A site with a full disk is waited for up to ``round.wait_s``, without using up attempts."""

import pytest

from fl.aggregation.waiting import suspension
from fl.causes import Cause
from fl.errors import StorageError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events, live
from fl.journal.event_log import Journal, load_state, read
from fl.protocol.port import Failure
from fl.report.summary import summarise
from fl.system.files import disk
from fl.workflows.kinds import engine_for
from tests.support.rounds.secure_simulator import secure_config, secure_simulator, secure_sites
from tests.support.rounds.simulator import SiteSimulator, federation, run_config

UNWRITTEN = Failure(
    code="task_crashed", reason="the message cannot be written to the site's disk", cause=Cause.DISK_FULL
)
TOO_LARGE = Failure(
    code="refused",
    reason="refused by the policy of site a: the round needs 2 GiB of disk, and 0 B …",
    cause=Cause.DISK_FULL,
)
BOTH = pytest.mark.parametrize("secure", [False, True], ids=["plain", "secure"])


def run(tmp_path, *, secure, full_for_s, failure=UNWRITTEN, full=("site-3",), from_round=1, **round_keys):
    """Run two rounds on three sites, and return the simulated seconds."""
    table = {"quorum": 3, "attempts": 1, **round_keys}
    config = secure_config(2, round=table) if secure else run_config(2, round=table)
    credentials, sites = secure_simulator(tmp_path / "keys", secure_sites(3)) if secure else (None, None)
    sites = sites or SiteSimulator(federation(3))
    began_s = sites.time.now_s
    for name in full:
        sites.sites[name].fail = lambda request: (
            failure if request.round >= from_round and sites.time.now_s < began_s + full_for_s else None
        )
    with Journal.create(tmp_path / "run", config.to_dict(), clock=sites.time.clock, durable=False) as journal:
        engine_for(config.kind)(
            journal, config, sites, create_aggregator(config.strategy), credentials=credentials
        ).run()
    return sites.time.now_s - began_s


@BOTH
@pytest.mark.parametrize("failure", [UNWRITTEN, TOO_LARGE], ids=["a failed write", "a refused transfer"])
def test_a_run_continues_when_space_is_freed(tmp_path, secure, failure):
    assert run(tmp_path, secure=secure, full_for_s=200, failure=failure) > 200
    state = load_state(tmp_path / "run")
    assert (state.status, len(state.rounds[1].closed.survivors)) == ("completed", 3)
    assert 2 < len(state.rounds[1].opened) < 10


@BOTH
def test_a_run_fails_after_wait_s_with_the_true_count(tmp_path, secure):
    stage = r" \(key exchange\)" * secure
    with pytest.raises(TooFewSitesError, match=rf"2 of 3 needed sites answered in \d attempts{stage}; site-3: the mes"):
        run(tmp_path, secure=secure, full_for_s=200, wait_s=100.0)
    records = read(tmp_path / "run")
    assert 100 < records[-1].clock_s < 120
    assert {record.event.landed for record in records if isinstance(record.event, events.RoundAbandoned)} == {2}
    assert summarise(load_state(tmp_path / "run"), {}, tmp_path / "run").failure_codes == ("disk_full",)


def test_a_deadline_that_passes_while_the_centres_disk_is_full_uses_no_attempt(tmp_path, monkeypatch):
    sites, config = SiteSimulator(federation(3)), run_config(1, round={"quorum": 3, "attempts": 1, "deadline_s": 20.0})
    Journal.create(tmp_path, config.to_dict()).close()

    def serve():
        suspension.permit(tmp_path)
        with Journal(tmp_path, clock=sites.time.clock, durable=False) as journal:
            return engine_for(config.kind)(journal, config, sites, create_aggregator(config.strategy)).run()

    with monkeypatch.context() as patch:
        patch.setattr(disk, "_FULL_BYTES", 2**62)
        patch.setattr(sites.sites["site-3"], "silent", True)  # the gateway cannot store its upload
        with pytest.raises(StorageError):
            serve()
    assert live.full_since_s(tmp_path)
    state = serve()
    assert (state.status, len(state.rounds[1].opened)) == ("completed", 1)


def test_the_initial_model_is_waited_for(tmp_path):
    assert run(tmp_path, secure=False, full_for_s=50, full=("site-1", "site-2", "site-3"), from_round=0) > 50


def test_a_run_with_enough_other_sites_does_not_wait(tmp_path):
    run(tmp_path, secure=False, full_for_s=200, quorum=2)
    assert len(load_state(tmp_path / "run").rounds[1].opened) == 1
