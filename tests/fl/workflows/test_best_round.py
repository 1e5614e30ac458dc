"""The best round, and keeping its model."""

import dataclasses

import pytest

from fl.errors import ConfigError, RunError
from fl.journal.best_round import best_round
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from tests.support.rounds.working import measuring, serve

LOSSES, ACCURACIES = [0.9, 0.5, 0.7, 0.4, 0.8, 0.9, 1.0], [0.5, 0.9, 0.6, 0.7, 0.6, 0.5, 0.4]


def scripted(directory, **tables):
    """Real training, whose evaluations report the values above."""
    tables |= {"run": {"rounds": 7}, "task": {"name": "digits", "network": "linear"}, "training": {"max_batches": 1}}
    config, sites, _ = measuring(directory, tables, dict.fromkeys("ab"))
    honest = sites.replies

    def replies(timeout_s):
        for reply in honest(timeout_s):
            place = reply.request.round - 1
            metrics = {"loss": LOSSES[place], "accuracy": ACCURACIES[place]}
            yield dataclasses.replace(reply, metrics=metrics) if reply.request.phase == "evaluate" else reply

    sites.replies = replies
    state = serve(directory / "run", config, sites)
    return state, [number for number in range(8) if model_path(directory / "run", number).exists()]


@pytest.mark.parametrize(("best_by", "best"), [("loss", 4), ("accuracy", 2)])
def test_the_best_model_is_kept_besides_the_newest(tmp_path, best_by, best):
    state, kept = scripted(tmp_path, journal={"keep_best": True, "keep_models": 1}, evaluation={"best_by": best_by})
    assert (best_round(state, best_by).round, kept) == (best, [best, 7])


def test_without_keep_best_it_is_named_but_not_kept(tmp_path):
    state, kept = scripted(tmp_path, journal={"keep_best": False})
    assert (best_round(state).round, best_round(state).value, kept) == (4, pytest.approx(0.4), [6, 7])


def test_an_unknown_metric_is_reported(tmp_path):
    with pytest.raises(RunError, match="best_by is acuracy, but the metrics are accuracy, loss"):
        scripted(tmp_path, evaluation={"best_by": "acuracy"})


def test_keeping_the_best_needs_an_evaluation():
    with pytest.raises(ConfigError, match="no round is evaluated"):
        RunConfig.from_dict(
            {"task": {"name": "digits"}, "journal": {"keep_best": True}, "evaluation": {"sites_every": 0}}
        )
