"""Build the tables of the HTML report and of ``fl sim compare``: variants, cost to a target, fairness and runs."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Callable
from functools import partial

from fl import console
from fl.console import Table
from fl.report import formatting
from fl.report.best_round import BestRound
from fl.runfile.ineffective_keys import NO_EFFECT
from simulations.outcome import PERSONALISED
from simulations.report import cross_validation, phrases
from simulations.report.comparison import Comparison
from simulations.report.concerns import run_name, selection
from simulations.report.reach import THRESHOLDS, reached
from simulations.report.variants import Stat, Variant, text_of

MAX_METRICS = 6
"""Metrics that have a column and charts of their own."""

COST_COLUMNS = ("rounds", "traffic", "simulated time", "energy")
"""Headings of the cost columns."""

MAX_RUNS = 500
"""Maximum number of rows in the table of runs."""


@dataclasses.dataclass(frozen=True, slots=True)
class Sortable:
    """A table with a numeric sort key for each cell; ``None`` for text cells."""

    table: Table
    numbers: tuple[tuple[float | None, ...], ...]


def variant_table(comparison: Comparison) -> Sortable:
    """Return one row per variant, with its statistics over seeds."""
    metrics = list(comparison.metrics)[:MAX_METRICS]
    costs: dict[str, tuple[str, Callable[..., str]]] = {
        "rounds": ("rounds", partial(phrases.over_seeds, text=phrases.number)),
        "size_bytes": ("traffic", phrases.of_size),
        "simulated_s": ("simulated time", partial(phrases.over_seeds, text=formatting.seconds)),
        "energy_j": ("energy", phrases.of_energy),
        "wall_s": ("wall time", partial(phrases.over_seeds, text=formatting.seconds)),
    }
    shown = [name for name in costs if any(getattr(line, name) for line in comparison.lines)]
    has_fairness = any(line.worst_decile for line in comparison.lines)
    columns = [
        *("variant", "seeds", *map(comparison.label, metrics)),
        *(["worst decile of sites"] if has_fairness else []),
        *(costs[name][0] for name in shown),
    ]
    rows, numbers = [], []
    for line in comparison.lines:
        seeds = len(line.variant.seeds)
        stats = [*(line.final.get(name) for name in metrics), *([line.worst_decile] if has_fairness else [])]
        texts = [phrases.final(line, name) for name in metrics]
        texts += [phrases.of_metric(str(comparison.metric), line.worst_decile, of=seeds)] if has_fairness else []
        texts += [costs[name][1](getattr(line, name), of=seeds) for name in shown]
        stats += [getattr(line, name) for name in shown]
        rows.append((line.variant.label, str(seeds), *texts))
        numbers.append((None, seeds, *(stat.mean if stat else 0.0 for stat in stats)))
    return Sortable(Table(tuple(columns), tuple(rows)), tuple(numbers))


def comparison_table(comparison: Comparison) -> Table:
    """Return the short table for the terminal, with the cost to reach the target instead of the total cost."""
    metric = comparison.metric
    wanted = dict.fromkeys((metric, f"{PERSONALISED}{metric}", f"{PERSONALISED}loss"))
    metrics = [name for name in wanted if name and name in comparison.metrics]
    columns = [
        "variant",
        "seeds",
        *map(comparison.label, metrics),
        "worst decile",
        "rounds",
        *(f"{name} to reach" for name in COST_COLUMNS),
        "no effect",
    ]
    rows = []
    for line in comparison.lines:
        seeds = len(line.variant.seeds)
        rows.append((
            line.variant.label,
            str(seeds),
            *(phrases.final(line, name) for name in metrics),
            phrases.of_metric(str(metric), line.worst_decile, of=seeds),
            phrases.over_seeds(line.rounds, phrases.number),
            *phrases.costs(line.reached, of=seeds),
            _without_effect(line.variant),
        ))  # fmt: skip
    return without_empty(Table(tuple(columns), tuple(rows)))


def print_tables(comparison: Comparison) -> None:
    """Print ``comparison_table``, and the combined folds of any cross-validation."""
    table = comparison_table(comparison)
    console.print_table(table.columns, table.rows)
    if folds := folds_table(comparison):
        console.print_text("")
        console.print_table(folds.columns, folds.rows)
        console.say(f"note: {cross_validation.NOTE}")
    for concern in selection(comparison):
        console.say(f"note: {concern.what}: {concern.why}")


def folds_table(comparison: Comparison) -> Table | None:
    """Return one row for each cross-validation."""
    found = cross_validation.combine(comparison.variants, comparison.metrics)
    if not found:
        return None
    names = dict.fromkeys(name for it in found for name in it.metrics)
    metrics = sorted(names, key=lambda name: name != comparison.metric)[: cross_validation.MAX_METRICS]
    differences = [name for name in metrics if any(name in it.differences for it in found)]
    columns = ["folds combined", "folds", "seeds", *metrics, *(f"{name} minus local" for name in differences)]
    rows = []
    for it in found:
        stats = [(name, it.metrics.get(name)) for name in metrics]
        stats += [(name, it.differences.get(name)) for name in differences]
        cells = [
            phrases.of_metric(name, stat, of=len(it.seeds)) if stat else formatting.NOTHING for name, stat in stats
        ]
        rows.append((it.label, str(it.num_folds), str(len(it.seeds)) if it.seeds else "none has all folds", *cells))
    return Table(columns, rows)


def _without_effect(variant: Variant) -> str:
    """Name a variant's settings that had no effect, with the cause of those that distinguish it or its partition."""
    warnings = (warning.partition(NO_EFFECT) for warning in variant.trials[0].facts.summary.run_warnings)
    phrases = [
        f"{key}: {cause.partition(';')[0]}" if key in variant.settings or key.startswith("split.") else key
        for key, _, cause in warnings
        if cause
    ]
    return "; ".join(phrases) or formatting.NOTHING


def without_empty(table: Table) -> Table:
    """Return a table without its empty columns."""
    kept = [i for i in range(len(table.columns)) if any(row[i] != formatting.NOTHING for row in table.rows)]
    return table.select(kept)


def reach_tables(comparison: Comparison) -> list[tuple[str, Table]]:
    """Return a heading and a cost table for the comparison's target and for each standard accuracy target.

    A single variant gets one table with a row per target.
    """
    metric, place = comparison.metric, comparison.place
    if metric is None or place is None or not comparison.direction:
        return []
    usual = THRESHOLDS if formatting.is_share(metric) else ()
    found: list[tuple[str, tuple[tuple[str, ...], ...]]] = []
    for target in dict.fromkeys([*([] if comparison.target is None else [comparison.target]), *usual]):
        steps = [(line.variant, reached(line.variant, place, metric, target)) for line in comparison.lines]
        if target == comparison.target or any(step.count for _, step in steps):
            rows = tuple(
                (summary.label, f"{step.count} of {len(summary.seeds)}", *phrases.costs(step, of=len(summary.seeds)))
                for summary, step in steps
            )
            found.append((phrases.target(comparison, target), rows))
    if len(comparison.lines) == 1:
        table = Table(("target", "reached by", *COST_COLUMNS), tuple((title, *rows[0][1:]) for title, rows in found))
        return [("", without_empty(table))] if found else []
    columns = ("variant", "reached by", *COST_COLUMNS)
    return [(title, without_empty(Table(columns, rows))) for title, rows in found]


def fairness_table(comparison: Comparison) -> Table | None:
    """Return the variation across sites for each variant, at its last site evaluation."""
    metric = comparison.metric
    lines = [line for line in comparison.lines if line.fairness]
    if metric is None or not lines:
        return None
    columns = (
        "variant",
        "sites measured",
        f"{metric}, worst decile",
        "worst site",
        "standard deviation over sites",
        "worst site names",
    )
    rows = []
    for line in lines:
        fair, seeds = line.fairness.values(), len(line.variant.seeds)
        worst = dict.fromkeys(fairness.worst_site for fairness in fair)
        rows.append((
            line.variant.label,
            phrases.sites_evaluated(line),
            phrases.of_metric(metric, line.worst_decile, of=seeds),
            phrases.of_metric(metric, Stat.of(fairness.worst for fairness in fair)),
            phrases.of_metric(metric, Stat.of(fairness.std for fairness in fair)),
            formatting.names(list(worst), 4),
        ))  # fmt: skip
    return Table(columns, tuple(rows))


def run_table(comparison: Comparison) -> Table:
    """Return one row per run."""
    metric, place = comparison.metric, comparison.place
    columns = (
        "run",
        "variant",
        "seed",
        "status",
        "rounds",
        *([comparison.label(metric)] if metric and place else []),
        "best round",
        "wall time",
        "report",
    )
    rows = []
    for line in comparison.lines:
        for trial in line.variant.trials:
            run, summary = trial.facts.run, trial.facts.summary
            rows.append((
                run_name(trial),
                line.variant.label,
                str(run.seed),
                trial.facts.condition.label,
                f"{run.rounds_committed} of {run.rounds_planned}",
                *([summary.format_metric(metric, trial.final(place, metric))] if metric and place else []),
                _best_round(summary.best),
                formatting.seconds(trial.wall_s),
                f"fl run report {shlex.quote(str(trial.directory))}",
            ))  # fmt: skip
    return Table(columns, tuple(rows[:MAX_RUNS]))


def _best_round(best: BestRound | None) -> str:
    return formatting.NOTHING if best is None else f"{best.round}{'' if best.kept else ', model not kept'}"


def settings_table(comparison: Comparison) -> Table | None:
    """Return the settings that differ between variants; ``None`` for a single variant."""
    if len(comparison.lines) < 2:
        return None
    names = list(comparison.lines[0].variant.settings)
    rows = (
        (line.variant.label, *(text_of(line.variant.settings[name]) for name in names)) for line in comparison.lines
    )
    return Table(("variant", *names), tuple(rows))
