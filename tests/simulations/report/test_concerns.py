"""Problems and warnings in a comparison of simulations."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path

import pytest

from fl.metrics.thresholds import Interval
from simulations import Scenario, simulate
from simulations.outcome import Expected
from simulations.report.comparison import compare
from simulations.report.concerns import concerns
from simulations.report.find import Found, Unread, find
from simulations.report.trial import Trial, read_trial


@pytest.fixture(scope="module")
def trial(run: Path) -> Trial:
    return read_trial(run)


def reported(*trials: Trial, unread: tuple[Unread, ...] = ()) -> list[tuple[str, str]]:
    return [(concern.level, concern.what) for concern in concerns(compare(Found(trials, unread)))]


def with_run(trial: Trial, **changed: object) -> Trial:
    return dataclasses.replace(
        trial,
        facts=dataclasses.replace(trial.facts, run=dataclasses.replace(trial.facts.run, **changed)),  # type: ignore[arg-type]
    )


def test_the_only_problem_of_a_healthy_sweep_is_a_seed_that_draws_no_attacker(sweep: Path) -> None:
    (concern,) = concerns(compare(find(sweep)))
    assert concern.what.startswith("strategy-fedadam_seed-2, strategy-fedavg_seed-2: ")
    assert concern.why.startswith("hostile.0 has no effect")


def test_a_run_that_cannot_be_read_is_named(trial: Trial) -> None:
    (first, *_) = reported(trial, unread=(Unread(Path("sweep/broken"), "it is damaged"),))
    assert first == ("error", "broken is excluded: its journal cannot be read")


@pytest.mark.parametrize(
    ("status", "level", "what"),
    [
        ("running", "note", "is running: 4 of 4 rounds"),
        ("interrupted", "warning", "is interrupted: 4 of 4 rounds"),
        ("failed", "error", "failed after 4 rounds"),
        ("stopped", "error", "stopped after 4 rounds"),
    ],
)
def test_an_unfinished_run_reports_its_status(trial: Trial, status: str, level: str, what: str) -> None:
    assert reported(with_run(trial, status=status)) == [(level, f"strategy-fedavg_seed-1 {what}")]


def test_an_unfinished_run_comes_with_its_resume_command(trial: Trial) -> None:
    (concern,) = concerns(compare(Found((with_run(trial, status="interrupted"),), ())))
    assert concern.command == f"fl sim run {trial.directory}"


def test_a_run_that_diverged_is_an_error_and_one_whose_loss_rose_a_warning(trial: Trial) -> None:
    def with_losses(*losses: float) -> Trial:
        points = [
            dataclasses.replace(point, metrics={"centre": {"loss": loss}})
            for point, loss in zip(trial.points, losses, strict=False)
        ]
        return dataclasses.replace(trial, points=tuple(points), at_sites={1: {"site-1": {"loss": 1.0}}})

    assert reported(with_losses(2.0, math.nan)) == [("error", "strategy-fedavg_seed-1 diverged in round 2")]
    assert reported(with_losses(2.0, 1.0, 3.0)) == [
        ("warning", "strategy-fedavg_seed-1 learned nothing: its loss rose from 2 to 3")
    ]
    assert reported(with_losses(2.0, 1.0, 1.5)) == []
    attacked = dataclasses.replace(with_losses(2.0, 3.0), hostile={"site-2": "sign_flip"})
    for one, words in (
        (attacked, "Byzantine-robust strategy"),
        (dataclasses.replace(attacked, hostile={}), "learning_rate"),
    ):
        (concern,) = concerns(compare(Found((one,), ())))
        assert words in concern.do


def test_a_missed_expectation_is_an_error(trial: Trial) -> None:
    missed = dataclasses.replace(trial, expected=(Expected("accuracy", Interval(at_least=0.9), 0.5),))
    assert reported(missed) == [
        ("error", "strategy-fedavg_seed-1: accuracy at least 0.9 expected, reached 0.5"),
    ]
    assert reported(dataclasses.replace(trial, expected=(Expected("accuracy", Interval(at_least=0.4), 0.5),))) == []


def test_runs_of_unequal_length_are_reported(trial: Trial) -> None:
    longer = with_run(dataclasses.replace(trial, directory=Path("longer")), rounds_planned=9, seed=7)
    assert ("warning", "the runs have unequal numbers of rounds: 4, 9") in reported(trial, longer)


def test_a_duplicate_seed_is_reported(trial: Trial) -> None:
    assert reported(trial, dataclasses.replace(trial, directory=Path("again"), points=trial.points[:1])) == [
        ("note", "1 run excluded: again")
    ]


def test_missing_or_incomparable_evaluations_are_reported(trial: Trial, untimed: Path) -> None:
    plain = read_trial(untimed)
    assert reported(plain) == [
        ("warning", "accuracy is a training metric: no evaluation in the run"),
        ("note", "fairness is unknown for the run"),
    ]
    both = reported(trial, plain)
    assert ("warning", "accuracy is a training metric: no evaluation in untimed") in both
    assert ("note", "fairness is unknown for untimed") in both
    elsewhere = dataclasses.replace(
        plain,
        points=tuple(dataclasses.replace(point, metrics={"sites": {"accuracy": 0.1}}) for point in plain.points),
    )
    centre = dataclasses.replace(
        trial,
        points=tuple(dataclasses.replace(point, metrics={"centre": {"accuracy": 0.1}}) for point in trial.points),
    )
    assert ("warning", "accuracy cannot be compared") in reported(centre, elsewhere)


def test_nothing_measured_yet_is_a_note(trial: Trial) -> None:
    assert ("note", "nothing has been measured yet") in reported(dataclasses.replace(trial, points=()))


def test_a_personalised_run_says_that_it_is_compared_by_its_global_model(tmp_path: Path) -> None:
    tables = {"task": {"name": "digits", "network": "linear"}, "run": {"rounds": 1}, "population": {"sites": 2}}
    simulate(Scenario.from_dict(tables | {"personalisation": {"method": "finetune"}}), tmp_path / "run", exact=True)
    [(level, what)] = reported(read_trial(tmp_path / "run"))
    assert level == "warning"
    assert "are those of the global model" in what
