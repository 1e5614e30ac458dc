"""Lays out the ROC curve, the calibration curve and the forest plots, for pages and as files."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from fl.metrics.estimates import Baseline, Evidence, LocalComparison
from fl.report import diagnostics, formatting
from fl.report.analysis.analysis_charts import MARGIN, PlotRow, RowPlot, linear_ticks
from fl.report.evidence import tables
from fl.report.formatting import p_value
from fl.report.render import charts, paper_figures

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_FORESTS = 3
MAX_SITES = 60

_FALSE_POSITIVE_RATE = charts.XAxis(
    "false positive rate",
    lambda rate: f"false positive rate {rate:.1f} %",
    lambda rate: f"at a false positive rate of {rate:.1f} %",
    lambda rate: f"{rate:g} %",
    units=(1.0,),
)


def curves(evidence: Evidence) -> list[charts.Chart]:
    """Return the ROC and the calibration curve; nothing unless the run has an AUROC of two classes."""
    if not evidence.roc_curve:
        return []
    false_rates = [100 * rate for rate, _ in evidence.roc_curve]
    series = [
        charts.Series("spare", "chance", false_rates),
        charts.Series("sites", _roc_label(evidence), [100 * rate for _, rate in evidence.roc_curve]),
    ]
    roc = charts.lines(
        _roc_title(evidence), false_rates, series, _percent, along=_FALSE_POSITIVE_RATE, limits=(0.0, 100.0)
    )
    note = f"Sensitivity by false positive rate, from the pooled score histograms of {evidence.curve_rows:,} rows."
    shapes = tuple(dataclasses.replace(shape, dots=()) for shape in roc.shapes)
    calibration = diagnostics.chart("sites", evidence.calibration_curve)
    return [dataclasses.replace(roc, note=note, shapes=shapes), *filter(None, [calibration])]


def forests(baseline: Baseline | None) -> dict[str, RowPlot]:
    """Return a plot of each site's difference for the main metrics; nothing with secure aggregation."""
    if baseline is None or not baseline.sites:
        return {}
    plots: dict[str, RowPlot] = {}
    for name in tables.ordered(baseline.metrics):
        rows = [(site, metrics.get(name, LocalComparison())) for site, metrics in sorted(baseline.sites.items())]
        note = f"The first {MAX_SITES} of {len(rows):,} sites are shown." if len(rows) > MAX_SITES else ""
        plot = forest([*rows[:MAX_SITES], ("mean of the sites", baseline.metrics[name])], "Site", name, note)
        if plot:
            plots[name] = plot
        if len(plots) == MAX_FORESTS:
            break
    return plots


def forest(
    rows: Sequence[tuple[str, LocalComparison]], heading: str, subject: str = "", note: str = ""
) -> RowPlot | None:
    """Lay out labelled differences on a common axis; ``None`` if none has an interval."""
    ends = [end for _, it in rows for end in (it.difference.lower, it.difference.upper) if end is not None]
    if not ends:
        return None
    low = min(0.0, *ends)
    high = max(0.0, *ends)
    margin = 0.03 * (high - low)
    x = charts.Axis(low - margin, high + margin, MARGIN, 100 - MARGIN)
    title = f"Federated minus local ({tables.INTERVAL})"
    return RowPlot(
        title=title,
        summary=f"Forest plot: {title}. " + "; ".join(f"{label}: {_text(it)}" for label, it in rows[:10]),
        rows=tuple(_row(label, comparison, x) for label, comparison in rows),
        ticks=linear_ticks(x),
        reference=x(0),
        note=note,
        headings=(heading, "Federated / local", "p"),
        subject=subject,
    )


def _row(label: str, comparison: LocalComparison, x: charts.Axis) -> PlotRow:
    difference = comparison.difference
    values = ""
    if comparison.federated is not None:
        values = f"{tables.number(comparison.federated)} / {tables.number(comparison.local)}"
    if difference.value is None or difference.lower is None or difference.upper is None:
        return PlotRow(label, _text(comparison), counts=values)
    span = x(difference.lower), x(difference.upper)
    return PlotRow(label, _text(comparison), x(difference.value), span, counts=values, p=p_value(difference.p_value))


def _text(comparison: LocalComparison) -> str:
    return tables.with_interval(comparison.difference, is_signed=True)


def _percent(value: float | None) -> str:
    return formatting.NOTHING if value is None else f"{value:.3g} %"


def roc_name(evidence: Evidence) -> str:
    """Return the end of the names of the ROC curve's files."""
    return "roc-approx" if evidence.intervals.is_merged else "roc"


def _roc_title(evidence: Evidence) -> str:
    return "Approximate ROC curve" if evidence.intervals.is_merged else "ROC curve"


def _roc_label(evidence: Evidence) -> str:
    auroc = next((model["auroc"] for model in evidence.intervals.models if "auroc" in model), None)
    return f"AUROC {tables.with_interval(auroc)}" if auroc else "federated model"


def drawings(evidence: Evidence) -> Mapping[str, tuple[str, Callable[[Figure, bool], None]]]:
    """Return each figure's title and the function that draws it, by the end of its file's name."""
    found: dict[str, tuple[str, Callable[[Figure, bool], None]]] = {}
    if evidence.roc_curve:
        found[roc_name(evidence)] = _roc_title(evidence), functools.partial(_draw_roc, evidence)
    if evidence.calibration_curve:
        found["calibration"] = "Calibration", functools.partial(_draw_calibration, evidence)
    for name, plot in forests(evidence.baseline).items():
        found[f"forest-{name}"] = f"Federated against local models: {name}", functools.partial(_draw_forest, plot)
    return found


def _draw_forest(plot: RowPlot, figure: Figure, has_title: bool) -> None:
    paper_figures.row_plot(figure, plot, top=0.35 if has_title else 0.05)


def _draw_roc(evidence: Evidence, figure: Figure, _has_title: bool) -> None:
    axes = _square(figure, "1 - specificity", "Sensitivity")
    false_rates, true_rates = zip(*evidence.roc_curve, strict=True)
    axes.plot(false_rates, true_rates, color=paper_figures.COLOURS[0], label=_roc_label(evidence), clip_on=False)
    axes.legend(frameon=False, loc="lower right")


def _draw_calibration(evidence: Evidence, figure: Figure, _has_title: bool) -> None:
    axes = _square(figure, "Predicted risk", "Observed frequency")
    predicted = [group.predicted for group in evidence.calibration_curve]
    observed = [group.observed for group in evidence.calibration_curve]
    axes.plot(predicted, observed, "o-", color=paper_figures.COLOURS[0], markersize=4, clip_on=False)


def _square(figure: Figure, x_label: str, y_label: str) -> Axes:
    """Add axes from 0 to 1 with the diagonal, one column wide."""
    figure.set_layout_engine("constrained")
    figure.set_size_inches(paper_figures.WIDTH / 2, paper_figures.WIDTH / 2)
    axes = figure.add_subplot(xlim=(0, 1), ylim=(0, 1), xlabel=x_label, ylabel=y_label, aspect="equal")
    axes.plot([0, 1], [0, 1], color="grey", linestyle="--", linewidth=0.7)
    return axes
