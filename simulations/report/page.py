"""Render a comparison as a self-contained HTML page for ``fl sim report``, styled like a run's report."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from fl.report import formatting
from fl.report.facts import Facts
from fl.report.render import page, view
from fl.report.render.charts import Chart
from fl.report.render.view import ConfigRow, Tile
from simulations.report import cross_validation, curves, tables
from simulations.report.comparison import Comparison, seeds_of
from simulations.report.concerns import concerns, run_name
from simulations.report.curves import MAX_CURVES, PlottedVariants, panels, spread
from simulations.report.tables import MAX_METRICS, MAX_RUNS
from simulations.report.variants import Stat
from simulations.scenario import SIMULATION, Scenario

PACKAGE = "simulations.report"

MAX_CONCERNS = 40
"""Maximum number of problems shown, because a sweep may fail a thousand times for the same reason."""


def render(comparison: Comparison, *, title: str) -> str:
    """Return the HTML report of a comparison."""
    trials, drawn = comparison.trials, plotted_variants(comparison)
    folds = tables.folds_table(comparison)
    return page.render_template(
        "page.html",
        PACKAGE,
        title=title,
        comparison=comparison,
        status=status(comparison),
        tasks=list(dict.fromkeys(trial.facts.run.task for trial in trials)),
        strategies=list(dict.fromkeys(trial.facts.run.strategy for trial in trials)),
        seeds=[str(seed) for seed in seeds_of(comparison.lines)],
        tiles=tiles(comparison),
        concerns=concerns(comparison)[:MAX_CONCERNS],
        keys={variant.label: key for key, variant in drawn},
        variant_table=tables.variant_table(comparison),
        best=None if folds else comparison.best,  # the best fold is only the easiest
        folds=folds,
        folds_note=cross_validation.NOTE,
        is_simulated=any(trial.facts.config.get(SIMULATION) for trial in trials),
        curves=[
            (name, place, [panel.chart() for panel in panels(drawn, place, name)])
            for name, place in list(comparison.metrics.items())[:MAX_METRICS]
        ],
        places=formatting.PLACES,
        reach_tables=tables.reach_tables(comparison),
        fairness_table=tables.fairness_table(comparison),
        spreads=spreads(comparison),
        run_table=tables.run_table(comparison),
        settings_table=tables.settings_table(comparison),
        config_of=run_name(trials[0]) if trials else "",
        config_tables=config_tables(trials[0].facts) if trials else [],
        left_out=left_out(comparison),
    )


def status(comparison: Comparison) -> str:
    """Return the worst status among the runs."""
    seen = {trial.facts.run.status for trial in comparison.trials}
    if seen == {"completed"} and any(trial.facts.condition.level == "warn" for trial in comparison.trials):
        labels = {trial.facts.condition.label for trial in comparison.trials}
        return labels.pop() if len(labels) == 1 else "completed with warnings"
    order = ("failed", "stopped", "interrupted", "running", "created", "completed")
    return min(seen, key=lambda word: order.index(word) if word in order else len(order))


def tiles(comparison: Comparison) -> list[Tile]:
    """Return the summary tiles: the best variant's results, and totals over all runs."""
    trials, best, metric = comparison.trials, comparison.best, comparison.metric
    kinds = (
        formatting.plural(len(comparison.lines), "variant"),
        formatting.plural(len(seeds_of(comparison.lines)), "seed"),
    )
    found = [Tile("runs", formatting.count(len(trials)), ", ".join(kinds))]
    if best and metric and not cross_validation.combine(comparison.variants, comparison.metrics):
        best_label = best.variant.label if len(comparison.lines) > 1 else ""
        share = partial(formatting.metric, metric)
        found.append(
            _tile(f"{'best ' if best_label else ''}{comparison.label(metric)}", best.final[metric], share, best_label)
        )
        found += [
            _tile(label, stat, text, caption)
            for label, stat, text, caption in (
                ("worst decile of sites", best.worst_decile, share, best_label),
                ("simulated time", best.simulated_s, formatting.seconds, "per run"),
                ("traffic", best.size_bytes, formatting.size, "training, per run"),
                ("energy", best.energy_j, formatting.energy, "training, per run"),
            )
            if stat is not None
        ]
    wall_s = sum(trial.wall_s for trial in trials)
    rounds = sum(len(trial.points) for trial in trials)
    speed = f"{rounds / wall_s:.3g} rounds per second" if wall_s > 0 else ""
    found.append(Tile("wall time", formatting.seconds(wall_s), speed))
    return found


def _tile(label: str, stat: Stat, text: Callable[[float | None], str], caption: str) -> Tile:
    deviation = f"± {text(stat.std)}" if stat.low < stat.high else ""
    return Tile(label, text(stat.mean), ", ".join(filter(None, [deviation, caption])))


def plotted_variants(comparison: Comparison) -> PlottedVariants:
    """Return the plotted variants with their colour keys."""
    if comparison.metric is None or comparison.place is None:
        return []
    return curves.plotted_variants(comparison.variants, comparison.place, comparison.metric)


def spreads(comparison: Comparison) -> list[Chart]:
    """Return a chart of the spread across sites for each plotted variant."""
    if comparison.metric is None:
        return []
    charts = (spread(variant, comparison.metric) for _, variant in plotted_variants(comparison))
    return [chart for chart in charts if chart]


def config_tables(facts: Facts) -> list[tuple[str, str, list[ConfigRow]]]:
    """The tables of the run file, then those that a simulation adds."""
    tables = dict(facts.config)
    added = {name: table for name, table in (tables.pop(SIMULATION, None) or {}).items() if table}
    return [
        *view.config_tables(dataclasses.replace(facts, config=tables)),
        *view.config_tables(dataclasses.replace(facts, config=added), Scenario),
    ]


def left_out(comparison: Comparison) -> dict[str, str]:
    """Return a note for each section that is truncated."""
    found = {}
    number = len(comparison.lines)
    if (problems := len(concerns(comparison))) > MAX_CONCERNS:
        found["concerns"] = f"Showing the {MAX_CONCERNS} most severe of {formatting.count(problems)}."
    if number > MAX_CURVES:
        found["curves"] = f"Plotting the {MAX_CURVES} best of {formatting.count(number)} variants; the tables list all."
    if len(comparison.metrics) > MAX_METRICS:
        found["metrics"] = f"Showing the first {MAX_METRICS} of {len(comparison.metrics)} metrics."
    if len(comparison.trials) > MAX_RUNS:
        found["runs"] = f"Showing the first {MAX_RUNS} of {formatting.count(len(comparison.trials))} runs."
    return found


def title_of(directories: Sequence[Path]) -> str:
    """Return the report's title, built from the directory names."""
    return formatting.names([directory.resolve().name for directory in directories], 2)
