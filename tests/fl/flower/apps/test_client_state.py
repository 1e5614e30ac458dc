"""A Flower app stops when a site has lost its ``context.state``, until a user chooses to continue without it."""

import threading

import pytest
from flwr.app import Message, RecordDict

from fl.aggregation.missing_state import MissingStateError, allow_reset
from fl.causes import Cause
from fl.errors import JournalError
from fl.flower.apps.client_state import ClientStates
from fl.flower.apps.delivery import Delivery
from fl.journal import events
from fl.journal.app_run import ORIGINS, REPLAY, AppRun
from fl.link.link_pb2 import AppState
from fl.report.state_resets import reset_sites
from tests.support.answering_gateway import Peers

NODES = {"lyon": 7, "berlin": 9}


class Run:
    def __init__(self, peers, journal):
        self.peers, self.journal = peers, journal
        self.resume()

    def resume(self, *, reset=False):
        if reset:
            allow_reset(self.journal, "ada")
        self.grid = Delivery(self.peers.grid, states=ClientStates(self.journal, threading.RLock()))

    def ask(self, site, origin, *, is_empty=False):
        self.peers.app_states[NODES[site]] = AppState(origin=origin, is_empty=is_empty)
        (reply,) = self.grid.send_and_receive([Message(RecordDict(), NODES[site], "train")])
        assert not reply.has_error()

    def check_stops(self, site, origin, **options):
        with pytest.raises(MissingStateError, match=f"{site} has lost") as raised:
            self.ask(site, origin, **options)
        return raised.value


@pytest.fixture
def run(tmp_path):
    online = {node: site for site, node in NODES.items()}
    with (
        Peers(tmp_path, online, lambda sent: Message(RecordDict(), reply_to=sent)) as peers,
        AppRun(app="tests/app").create_journal(tmp_path / "run", durable=False) as journal,
    ):
        (journal.directory / REPLAY).mkdir()
        yield Run(peers, journal)


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_lost_state_stops_the_run_even_if_the_app_catches_the_error_or_is_resumed(run, is_empty):
    run.ask("lyon", "a")
    run.ask("berlin", "b")
    error = run.check_stops("lyon", "new", is_empty=is_empty)
    assert (error.cause, "--reset-missing-state" in error.hint) == (Cause.STATE_MISSING, True)
    with pytest.raises(MissingStateError):
        run.grid.get_node_ids()
    run.resume()
    run.check_stops("lyon", "new", is_empty=is_empty)
    run.resume()
    run.ask("lyon", "a")


def test_a_site_that_had_no_state_has_lost_nothing(run):
    run.ask("lyon", "a", is_empty=True)
    run.ask("lyon", "b", is_empty=True)
    run.ask("lyon", "c")
    assert run.journal.state.data_warnings == {}


def test_a_reset_names_the_sites_that_use_it_and_does_not_cover_a_later_loss(run):
    run.ask("lyon", "a")
    run.ask("berlin", "b")
    run.resume(reset=True)
    run.ask("lyon", "second")
    run.ask("berlin", "b")
    assert reset_sites(run.journal.state) == ["lyon"]
    for site in NODES:
        run.resume()
        run.check_stops(site, "third")
    run.resume(reset=True)  # by the same user in the same round
    run.ask("berlin", "third", is_empty=True)
    assert reset_sites(run.journal.state) == ["berlin", "lyon"]


def test_a_run_that_cannot_be_resumed_stops_without_offering_a_reset(run):
    run.journal.append(events.ResumeDisabled(reason="its recording is too large"))
    run.ask("lyon", "a")
    error = run.check_stops("lyon", "new")
    assert (error.cause, error.hint) == (None, "start a new run")


def test_damaged_origins_stop_the_run(run):
    (run.journal.directory / REPLAY / ORIGINS).write_text("[")
    with pytest.raises(JournalError, match=ORIGINS):
        run.ask("lyon", "a")
