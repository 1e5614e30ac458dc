"""The comparisons of federated models with this site's own, for the console and ``fl site personal compare``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any

from edge.runner.state.site_state import StoredRun
from fl.console import Table
from fl.metrics.estimates import FRACTIONS
from fl.queries.baseline_comparison import SiteComparison
from fl.report.analysis.analysis_charts import RowPlot
from fl.report.evidence import figures, tables
from fl.system.text import counted
from fl.tasks.interface.state import SiteState


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ComparisonView:
    """One run's comparison. The run's and the metrics' names are the centre's words."""

    stored: StoredRun
    comparison: SiteComparison
    sentences: list[str]
    """The answer by the main metric; if that is unavailable, also by the next one that is not."""
    table: Table | None = None
    plot: RowPlot | None = None
    notes: list[str] = dataclasses.field(default_factory=list)

    def as_plain(self) -> dict[str, Any]:
        """Convert to built-in types, so that the console's own process needs none of these modules."""
        return dataclasses.asdict(self)


def find(runs: Iterable[StoredRun]) -> list[ComparisonView]:
    """Return the comparisons of those runs that have one."""
    found = ((stored, SiteComparison.read(SiteState(read_result=stored.versions.result))) for stored in runs)
    return [_view(stored, comparison) for stored, comparison in found if comparison]


def _view(stored: StoredRun, comparison: SiteComparison) -> ComparisonView:
    metrics = comparison.metrics
    if not metrics:
        sentence = f"There is no comparison, because {comparison.failure or 'the task reports no metric'}."
        return ComparisonView(stored=stored, comparison=comparison, sentences=[sentence])
    available = [name for name, it in metrics.items() if it.difference.lower is not None]
    answered = dict.fromkeys([next(iter(metrics)), *available[:1]])
    # Fractions share an axis. A loss or an error has a unit of its own.
    plotted = [name for name in available if name in FRACTIONS] if set(available[:1]) <= set(FRACTIONS) else []
    limit = "up to " if comparison.chosen_round else ""
    notes = [
        f"the site trained alone for {limit}{counted(comparison.rounds, 'round')}; "
        f"both models were tested on its {comparison.units}",
        "the intervals cover the sampling of that test set, but not the randomness of training",
        *tables.comparison_causes(metrics),
    ]
    if comparison.chosen_round:
        notes.append(f"by the run's rule, the site's own model is that of its round {comparison.chosen_round}")
    if comparison.threshold is not None:
        notes.append(f"each model has its own threshold; that of the site's is a score of {comparison.threshold:.6g}")
    if comparison.is_selected:
        notes.append("this test set also helped to select the models, so their results may be optimistic")
    return ComparisonView(
        stored=stored,
        comparison=comparison,
        sentences=[tables.verdict(name, metrics[name], comparison.directions) for name in answered],
        table=tables.comparison_table(metrics, names=list(metrics)),
        plot=figures.forest([(name, metrics[name]) for name in plotted or available[:1]], "Measure"),
        notes=notes,
    )
