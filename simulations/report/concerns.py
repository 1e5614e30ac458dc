"""Find problems in a comparison, such as failed, unfinished or incomparable runs, for the report and the terminal."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Iterator, Sequence

from fl.metrics import direction_hint, loss_name
from fl.report import formatting
from fl.report.advice import advice, summary_concerns
from fl.report.concern import Concern
from fl.report.formatting import names, plural
from fl.report.summary import split_warning
from simulations.outcome import PERSONALISED
from simulations.report.comparison import Comparison
from simulations.report.trial import Trial

ENDED_EARLY = ("failed", "stopped")


def concerns(comparison: Comparison) -> list[Concern]:
    """Return the comparison's problems, most severe first."""
    found = [
        *_runs(comparison),
        *_summaries(comparison.trials),
        *_metrics(comparison),
        *personalised(comparison),
        *selection(comparison),
        *direction(comparison),
    ]
    levels = ("error", "warning", "note")
    return sorted(found, key=lambda concern: levels.index(concern.level))


def selection(comparison: Comparison) -> Iterator[Concern]:
    summaries = [trial.facts.summary for trial in comparison.trials]
    if notes := [summary.selection_note for summary in summaries if summary.selection_note]:
        yield Concern(level="note", what=f"{plural(len(notes), 'run')} stopped early", why=notes[0])


def direction(comparison: Comparison) -> Iterator[Concern]:
    if not (metric := comparison.metric) or comparison.direction:
        return
    is_contradicted = any(metric in trial.directions for trial in comparison.found.trials)
    cause = "the runs declare opposite directions" if is_contradicted else "its direction is unknown"
    yield Concern(level="note", what=f"no variant is best by {metric}", why=f"{cause}; {direction_hint(metric)}")


def personalised(comparison: Comparison) -> Iterator[Concern]:
    """Say which models the metrics of personalised runs describe, because that differs between methods."""
    trials, has_metrics = comparison.trials, f"{PERSONALISED}loss" in comparison.metrics
    if has_metrics and not all(trial.facts.summary.personalisation for trial in trials):
        yield Concern(
            level="note",
            what=f"without personalisation, the {PERSONALISED} metrics are those of the global model",
            why="every site then uses that model",
        )
    if (comparison.metric or "").startswith(PERSONALISED):
        return
    elsewhere = f", as {PERSONALISED}{comparison.metric}" if has_metrics else ""
    for found in {found.method: found for trial in trials if (found := trial.facts.summary.personalisation)}.values():
        yield Concern(
            level="warning" if found.has_global_model else "note",
            what=f"the metrics of runs with {found.title} are those of the {found.evaluated_in_rounds}",
            why=f"their personalised models are evaluated only after the last round{elsewhere}"
            if found.has_global_model
            else "their global model lacks the sites' local layers",
            do="fl run report RUN shows the personalised models, overall and per site",
        )


def _runs(comparison: Comparison) -> Iterator[Concern]:
    for unread in comparison.found.unread:
        yield Concern(
            level="error",
            what=f"{unread.directory.name} is excluded: its journal cannot be read",
            why=unread.why,
            do="run it again, or remove its directory",
        )
    trials = comparison.trials
    for trial in trials:
        run = trial.facts.run
        if trial.diverged_in is not None:
            yield Concern(
                level="error",
                what=f"{run_name(trial)} diverged in round {trial.diverged_in}",
                why="a metric is not finite in that round, so the variant has no mean over its seeds",
                do="lower training.learning_rate or the server's learning rate",
            )
        if run.status in ENDED_EARLY:
            yield Concern(
                level="error",
                what=f"{run_name(trial)} {run.status} after {plural(run.rounds_committed, 'round')}",
                why=run.reason or "its journal records no reason",
                do=advice(trial.facts.reasons[0].code) if trial.facts.reasons else "fix the cause, then resume the run",
                command=f"fl sim run {shlex.quote(str(trial.directory))}",
            )
        elif not trial.is_finished:
            is_running = run.status == "running"
            yield Concern(
                level="note" if is_running else "warning",
                what=f"{run_name(trial)} is {run.status}: {run.rounds_committed} of {run.rounds_planned} rounds",
                why="its latest metrics are shown as final",
                do="regenerate the report when it has finished" if is_running else "resume the run",
                command=None if is_running else f"fl sim run {shlex.quote(str(trial.directory))}",
            )
        elif (increase := _loss_increase(comparison, trial)) is not None:
            loss = comparison.label(_loss_of(comparison, trial))
            yield Concern(
                level="warning",
                what=f"{run_name(trial)} learned nothing: its {loss} rose from {increase[0]} to {increase[1]}",
                why="the updates overshoot the minimum, or point away from it",
                do="choose a Byzantine-robust strategy: median, trimmed_mean, multi_krum"
                if trial.hostile
                else "lower training.learning_rate or the server's learning rate",
            )
        for expected in trial.expected:
            if trial.is_finished and not expected.is_met:
                yield Concern(
                    level="error", what=f"{run_name(trial)}: {expected}", why="the scenario's expectation is not met"
                )
    counted = {trial.directory for trial in trials}
    if duplicates := [trial for trial in comparison.found.trials if trial.directory not in counted]:
        yield Concern(
            level="note",
            what=f"{plural(len(duplicates), 'run')} excluded: {names([str(trial.directory) for trial in duplicates])}",
            why="another run has the same configuration and seed, and duplicates count once",
        )


def _summaries(trials: Sequence[Trial]) -> Iterator[Concern]:
    """The findings of the runs' summaries, each once for all runs that have it."""
    affected: dict[Concern, list[Trial]] = {}
    for trial in trials:
        for concern in summary_concerns(trial.facts.summary):
            affected.setdefault(concern, []).append(trial)
    for concern, affected_trials in affected.items():
        affected_runs = (
            "all runs"
            if len(affected_trials) == len(trials) > 1
            else names([run_name(trial) for trial in affected_trials])
        )
        # With dropout or sampling, sites that never train are part of the experiment.
        yield dataclasses.replace(
            concern, level="warning", what=f"{affected_runs}: {concern.what[0].lower()}{concern.what[1:]}"
        )
    if warning := split_warning({str(trial.directory): trial.facts.summary.split_method for trial in trials}):
        yield Concern(
            level="warning",
            what="the metrics are not comparable",
            why=warning,
            do="repeat the runs with the same evaluation.split",
        )


def _metrics(comparison: Comparison) -> Iterator[Concern]:
    trials = comparison.trials
    if comparison.metric is None:
        yield Concern(level="note", what="nothing has been measured yet", why="no round has been committed")
        return
    if comparison.place is None and all(comparison.metric in trial.facts.summary.undefined for trial in trials):
        return  # reported with its cause above
    if comparison.place is None:
        yield Concern(
            level="warning",
            what=f"{comparison.metric} cannot be compared",
            why="the runs measured it in different places: some at the centre, others at the sites",
            do="give all of them the same evaluation.centre_every and evaluation.sites_every",
        )
    elif comparison.place == "training":
        unevaluated = [trial for trial in trials if trial.points and not _is_evaluated(trial, comparison.metric)]
        yield Concern(
            level="warning",
            what=f"{comparison.metric} is a training metric: no evaluation in {_describe_runs(unevaluated, trials)}",
            why="sites measure it on their training examples while their local models change, so no variant is best",
            do="set evaluation.centre_every or evaluation.sites_every",
        )
    planned = sorted({trial.facts.run.rounds_planned for trial in trials})
    if len(planned) > 1:
        yield Concern(
            level="warning",
            what=f"the runs have unequal numbers of rounds: {names([str(number) for number in planned])}",
            why="the final metrics come from different rounds; the cost to reach a target is still comparable",
        )
    missing = [trial for trial in trials if trial.points and trial.fairness(comparison.metric) is None]
    if missing and comparison.direction:
        yield Concern(
            level="note",
            what=f"fairness is unknown for {_describe_runs(missing, trials)}",
            why="no model was evaluated at individual sites",
            do="set evaluation.sites_every",
        )


def _is_evaluated(trial: Trial, metric: str) -> bool:
    return trial.measures("centre", metric) or trial.measures("sites", metric)


def _loss_of(comparison: Comparison, trial: Trial) -> str:
    """Return the name of a run's loss among the compared metrics."""
    return loss_name([name for name, place in comparison.metrics.items() if trial.measures(place, name)])


def _loss_increase(comparison: Comparison, trial: Trial) -> tuple[str, str] | None:
    """Return the first and last loss if the loss increased."""
    name = _loss_of(comparison, trial)
    place = comparison.metrics.get(name)
    curve = trial.curve(place, name) if place else []
    if len(curve) < 2 or curve[-1][1] <= curve[0][1]:
        return None
    return formatting.metric("loss", curve[0][1]), formatting.metric("loss", curve[-1][1])


def _describe_runs(some: Sequence[Trial], all_trials: Sequence[Trial]) -> str:
    if len(some) == len(all_trials):
        return "any run" if len(some) > 1 else "the run"
    return names([run_name(trial) for trial in some])


def run_name(trial: Trial) -> str:
    """Return a run's display name, which is the name of its directory."""
    return trial.directory.resolve().name
