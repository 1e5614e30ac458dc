"""A run that waits after its last round finishes without a site: the real controller and engine, in simulated time."""

import pytest
from sqlalchemy import select

from fl.errors import BusyError, ConfigError
from fl.journal.event_log import load_state
from fl.protocol.port import Failure
from server.store.tables import Audit
from server.views.run import runs
from tests.server.scheduler.test_suspended_runs import Fleet
from tests.support.play import ADA


@pytest.fixture
def fleet(tmp_path):
    made = Fleet(tmp_path)
    yield made
    made.centre.close()


def lose_oslo(fleet, phase, number):
    def fail(request):
        if (request.phase, request.round) != (phase, number):
            return None
        fleet.sites["oslo"].online = False
        fleet.set_site("oslo", disconnected_s=fleet.at_s)
        return Failure(code="site_lost", reason="the node is unavailable")

    fleet.sites["oslo"].fail = fail
    name = fleet.submit("berlin", "lyon", "oslo", quorum=3)
    fleet.serve()
    return name


def row_of(fleet, name):
    with fleet.store.read() as session:
        return runs.run(session, fleet.at_s, name).row


def test_the_choice_ends_the_wait_and_is_recorded(fleet):
    name = lose_oslo(fleet, "evaluate", 2)
    fleet.serve()
    row = row_of(fleet, name)
    assert (row.condition, fleet.active()) == ("waiting_for_sites", [])
    assert f"fl run resume {name} --without" in row.advice
    with pytest.raises(ConfigError, match="olso has not trained"):
        fleet.actions.runs.continue_without(ADA, name, ["olso"])
    fleet.actions.runs.continue_without(ADA, name, ["oslo"])
    fleet.serve()
    assert (fleet.run(name).state, row_of(fleet, name).condition) == ("completed", "completed_with_warnings")
    assert load_state(fleet.journal(name)).continued_without == {"oslo"}
    with fleet.store.read() as session:
        assert list(session.scalars(select(Audit.action))).count("run.continue_without") == 1
    with pytest.raises(BusyError, match="has completed"):
        fleet.actions.runs.continue_without(ADA, name, ["oslo"])


def test_a_round_cannot_continue_without_its_quorum(fleet):
    name = lose_oslo(fleet, "train", 2)
    with pytest.raises(BusyError, match="1 of 2 rounds"):
        fleet.actions.runs.continue_without(ADA, name, ["oslo"])
    assert fleet.run(name).wait
    assert not load_state(fleet.journal(name)).continued_without
