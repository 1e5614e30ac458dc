"""``evaluation.patience`` ends a run where its own history says, also after a crash."""

import numpy as np
import pytest

from fl.report.summary import summarise
from tests.support.evidence import Federation
from tests.support.rounds.killed import Killed

PATIENCE = 2
TABLES = {
    "run": {"rounds": 30},
    "training": {"learning_rate": 0.3, "batch_size": 8},
    "evaluation": {"best_by": "loss", "patience": PATIENCE, "intervals": True},
    "baseline": None,
}


def losses(state):
    return [state.rounds[number].evaluated["sites"].metrics["loss"] for number in range(1, state.committed_rounds + 1)]


def first_exhausted(values):
    return next(count for count in range(1, len(values) + 1) if count - 1 - np.argmin(values[:count]) >= PATIENCE)


@pytest.mark.parametrize("tables", [{}, {"secagg": {}}], ids=["plain", "secure"])
def test_a_run_stops_when_its_patience_has_run_out_and_keeps_the_best_model(tmp_path, tables):
    federation = Federation(tmp_path, **TABLES, **tables)
    state = federation.run()
    history = losses(state)
    assert state.status == "completed"
    assert state.committed_rounds == len(history) == first_exhausted(history) < 30
    summary = summarise(state, federation.config.to_dict(), federation.journal)
    assert summary.best.round == np.argmin(history) + 1
    assert (federation.journal / summary.best.model).is_file()
    assert state.evidence.round == summary.best.round < state.committed_rounds
    assert "may be optimistic" in summary.selection_note
    assert "had not improved in 2 evaluations" in summary.methods


def test_a_resumed_run_stops_at_the_same_round(tmp_path):
    whole = Federation(tmp_path / "whole", **TABLES).run()
    federation = Federation(tmp_path / "resumed", **TABLES)
    for number in (whole.committed_rounds - 1, whole.committed_rounds):

        def crash(reply, number=number):
            if (reply.request.round, reply.request.phase) == (number, "evaluate"):
                raise Killed
            return reply

        federation.sites.alter = crash
        with pytest.raises(Killed):
            federation.run()
        federation.restart()
    assert losses(federation.run()) == losses(whole)
