import typing

import pytest

from fl.errors import BusyError
from server.scheduler import states
from server.scheduler.states import ACTIVE, FINISHED, TRANSITIONS, State, Trigger, allowed_actions, next_state

STATES = typing.get_args(State)
TRIGGERS = typing.get_args(Trigger)


def test_every_state_has_a_row_and_every_transition_leads_to_a_state():
    assert set(TRANSITIONS) == set(STATES)
    for row in TRANSITIONS.values():
        assert set(row) <= set(TRIGGERS)
        assert set(row.values()) <= set(STATES)


def test_every_state_is_reached_from_the_queue_and_none_but_completed_is_a_dead_end():
    reached, todo = set(), ["queued"]
    while todo:
        state = todo.pop()
        if state not in reached:
            reached.add(state)
            todo += TRANSITIONS[state].values()
    assert reached == set(STATES)
    assert [state for state in STATES if not TRANSITIONS[state]] == ["completed"]


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("trigger", TRIGGERS)
def test_a_transition_that_is_not_in_the_table_is_refused_with_a_hint(state, trigger):
    if trigger in TRANSITIONS[state]:
        assert next_state(state, trigger, run="r") == TRANSITIONS[state][trigger]
        return
    with pytest.raises(BusyError, match=f"run r is {state} and cannot be") as caught:
        next_state(state, trigger, run="r")
    assert caught.value.hint.startswith("fl run ")


def test_a_finished_run_changes_state_only_on_resume():
    for state in FINISHED:
        assert set(TRANSITIONS[state]) <= {"resume"}


def test_a_run_that_crashes_is_restarted():
    for state in ("starting", "running"):
        assert TRANSITIONS[TRANSITIONS[state]["died"]]["start"] == "starting"


def test_an_active_run_is_neither_waiting_nor_finished():
    assert set(STATES) - ACTIVE - FINISHED == {"queued", "paused"}


def test_an_operator_is_offered_what_the_table_allows():
    assert allowed_actions("running") == ["pause", "stop"]
    assert allowed_actions("paused") == ["stop", "resume"]
    assert allowed_actions("completed") == []
    assert all(trigger in states.OPERATOR_TRIGGERS for state in STATES for trigger in allowed_actions(state))
