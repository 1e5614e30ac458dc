"""The tables of intervals and differences, with the notes that say what they cover."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from fl import console
from fl.config.names import printable
from fl.console import Table
from fl.metrics import APPROXIMATE_AUROC, direction_of
from fl.metrics.combining import SITE_MEAN
from fl.metrics.estimates import NO_METRICS, Baseline, Evidence, Intervals, LocalComparison, MetricEstimate
from fl.metrics.operating_point import OperatingPoint
from fl.metrics.pooled import MEAN_METRICS
from fl.report import formatting
from fl.report.csv_format import table_csv
from fl.report.formatting import p_value

INTERVAL = "95 % CI"
UNAVAILABLE = "unavailable"
MAX_NAMED_SITES = 10

MAIN_METRICS = ("auroc", APPROXIMATE_AUROC, "accuracy", "rmse", "mae")

_ESTIMATE_KEYS = ("value", "lower", "upper", "standard_error", "p_value", "cause")


def ordered(names: Sequence[str] | Mapping[str, object]) -> list[str]:
    """Return metrics with the usual main ones first, and the loss last."""
    main = [name for name in MAIN_METRICS if name in names]
    return main + sorted((name for name in names if name not in main), key=lambda name: name == "loss")


def number(value: float | None, *, is_signed: bool = False, like: MetricEstimate | None = None) -> str:
    """Format a metric with three decimals, or with as many as show two digits of an interval's width.

    Example:
        >>> number(0.8123), number(0.02, is_signed=True), number(None), number(1.5e-5)
        ('0.812', '+0.020', '–', '1.5e-05')
    """
    if value is None:
        return formatting.NOTHING
    sign = "+" if is_signed else ""
    error = like.standard_error if like else None
    decimals = max(3, 1 - math.floor(math.log10(4 * error))) if error else 3
    if decimals > 6 or abs(value) >= 1e6 or (not error and 0 < abs(value) < 1e-3):
        return f"{value:{sign}.{4 if error else 3}g}"
    return f"{value:{sign}.{decimals}f}"


def with_interval(estimate: MetricEstimate, *, is_signed: bool = False) -> str:
    """Format an estimate, with its interval if it has one.

    Example:
        >>> with_interval(MetricEstimate(value=0.05, lower=-0.01, upper=0.11), is_signed=True)
        '+0.050 (-0.010 to 0.110)'
    """
    if estimate.value is None:
        return UNAVAILABLE
    value = number(estimate.value, is_signed=is_signed, like=estimate)
    if estimate.lower is None:
        return value
    return f"{value} ({number(estimate.lower, like=estimate)} to {number(estimate.upper, like=estimate)})"


def intervals_table(intervals: Intervals, labels: Sequence[str]) -> Table:
    """Return each model's pooled metrics, and the difference of a pair."""
    columns = ["metric", *(f"{label} ({INTERVAL})" for label in labels)]
    if intervals.differences:
        columns += [f"difference ({INTERVAL})", "p"]
    rows = []
    for name in ordered(dict.fromkeys(name for model in intervals.models for name in model)):
        row = [printable(name), *(with_interval(model.get(name, MetricEstimate())) for model in intervals.models)]
        if intervals.differences:
            difference = intervals.differences.get(name, MetricEstimate())
            row += [with_interval(difference, is_signed=True), p_value(difference.p_value)]
        rows.append(row)
    return Table(columns, rows)


def intervals_notes(intervals: Intervals) -> list[str]:
    """Name the unit, and why any metric has no interval."""
    if intervals.units is None:
        undefined = {name: it for model in intervals.models for name, it in model.items()}
        return [f"there are no intervals: {intervals.cause}", *_causes(undefined, "no value for")]
    if not any(intervals.models):
        return [NO_METRICS]
    notes = [f"the intervals cover the sampling of {intervals.units}, but not the randomness of training"]
    if intervals.is_corrected:
        notes.append("sites merge small counts of scores, and the auroc is corrected for that")
    elif intervals.is_merged:
        notes.append("sites merge small counts of scores, which can raise the auroc")
    of_models = {name: estimate for model in intervals.models for name, estimate in model.items() if estimate.cause}
    of_differences = {name: it for name, it in intervals.differences.items() if name not in of_models}
    return [
        *notes,
        *_causes(of_models, "no interval for"),
        *_causes(of_differences, "no interval for the difference in"),
    ]


def comparison_table(metrics: Mapping[str, LocalComparison], *, num_sites: int = 0, names: Sequence[str] = ()) -> Table:
    """Return the federated against the local model. With ``num_sites``, each row says how many sites it covers."""
    columns = ["metric", "sites", "federated", "local", f"difference ({INTERVAL})", "p"]
    rows = []
    for name in names or ordered(metrics):
        comparison = metrics[name]
        rows.append((
            printable(_of_mean(name) if num_sites else name),
            f"{comparison.num_sites} of {num_sites}",
            number(comparison.federated),
            number(comparison.local),
            with_interval(comparison.difference, is_signed=True),
            p_value(comparison.difference.p_value),
        ))  # fmt: skip
    table = Table(columns, rows)
    return table if num_sites else table.select([0, 2, 3, 4, 5])


def _of_mean(name: str) -> str:
    """Name the sites' mean of a metric. It equals the pooled metric only if that is a mean over rows."""
    is_pooled = name in (*MEAN_METRICS, "brier") or name.endswith(SITE_MEAN)
    return name if is_pooled else name + SITE_MEAN


def verdict(name: str, comparison: LocalComparison, directions: Mapping[str, str]) -> str:
    """Answer a site's question for one metric."""
    difference = comparison.difference
    label = "AUROC" if name == "auroc" else name.replace("_", " ")
    if difference.value is None or difference.lower is None or difference.upper is None:
        return f"The comparison by {label} is unavailable, because {difference.cause}."
    numbers = (
        f"the {label} is {number(comparison.federated)} against {number(comparison.local)}, "
        f"and the difference lies between {number(difference.lower, like=difference)} and "
        f"{number(difference.upper, like=difference)} with 95 % confidence"
    )
    if difference.lower <= 0 <= difference.upper:
        return f"This site's data does not show whether the federated model is better than the site's own: {numbers}."
    if not (direction := direction_of(name, directions)):
        side = "higher" if difference.value > 0 else "lower"
        return f"The federated model has a {side} {label} than this site's own: {numbers}."
    is_better = (difference.value > 0) == (direction == "higher")
    return f"The federated model is {'better' if is_better else 'worse'} than this site's own: {numbers}."


def comparison_causes(metrics: Mapping[str, LocalComparison]) -> list[str]:
    """Say why any difference has no interval."""
    return _causes({name: comparison.difference for name, comparison in metrics.items()}, "no comparison in")


def baseline_notes(baseline: Baseline) -> list[str]:
    """Say what the means over the sites cover."""
    if baseline.units is None:
        return [f"the centre has no comparison with the local models: {baseline.cause}"]
    notes = [
        "each difference is federated minus local within a site, averaged over the sites by their rows; "
        "its interval covers only these sites and these models"
    ]
    if baseline.is_selected:
        notes.append("each site chose its own model's round by the same rule")
    if baseline.has_own_values:
        notes.append("each local model has its site's own pooled values, so a metric in their unit is not comparable")
    if baseline.without:
        notes.append(f"there is no local model at {formatting.names(baseline.without, MAX_NAMED_SITES)}")
    if any(
        0 < comparison.num_sites < baseline.units.sites - len(baseline.without)
        for comparison in baseline.metrics.values()
    ):
        notes.append("a site with too few examples, in all or in a class, has no comparison; its owner sees the cause")
    if any(it.federated is None and it.difference.value is not None for it in baseline.metrics.values()):
        notes.append("a mean is hidden if its difference from the pooled one would reveal a site's own")
    return [*notes, *comparison_causes(baseline.metrics)]


def pooled_notes(evidence: Evidence) -> list[str]:
    """Return the notes below a run's pooled metrics."""
    notes = intervals_notes(evidence.intervals)
    units = evidence.intervals.units
    if units and 0 < evidence.curve_rows < units.rows:
        rows = formatting.plural(evidence.curve_rows, "row")
        notes.append(f"metrics of classes, such as auroc, cover {rows}; their sites withheld the others")
    notes += _matrix_notes(evidence.confusion_matrix or ())
    if units:
        notes.append(f"these figures cover {formatting.names(evidence.sites, MAX_NAMED_SITES)}")
    omitted = list(evidence.without.items())[:MAX_NAMED_SITES] if units else []
    return notes + [f"they omit {site}, which has trained the model: {why}" for site, why in omitted]


def _matrix_notes(matrix: Sequence[Sequence[int]]) -> list[str]:
    if len(matrix) != 2:
        return []
    (tn, fp), (fn, tp) = matrix
    return [f"true positives {tp:,}, false negatives {fn:,}, false positives {fp:,}, true negatives {tn:,}"]


def selection_note(evidence: Evidence) -> str:
    """Say so if the data behind a run's table has also chosen its model or threshold."""
    chosen = [
        what for what, by in (("this model", evidence.chosen_by), ("its threshold", evidence.operating_point)) if by
    ]
    if evidence.is_test or not chosen:
        return ""
    return f"these evaluation sets also selected {' and '.join(chosen)}, so the results may be optimistic"


def describe_threshold(point: OperatingPoint) -> str:
    """Name a threshold in the unit of the model's outputs."""
    return (
        f"a score of {point.threshold:.6g}"
        if point.probability is None
        else f"a probability of {point.probability:.6g}"
    )


def choice_notes(evidence: Evidence) -> list[str]:
    """Say how the model and its threshold were chosen."""
    notes = []
    sets = "the validation sets" if evidence.is_test else "the evaluation sets"
    if evidence.chosen_by and evidence.is_test:
        notes.append(f"{sets} chose this round by {evidence.chosen_by}")
    if point := evidence.operating_point:
        achieved = "the sites withhold the value" if point.achieved is None else f"it achieves {number(point.achieved)}"
        notes.append(
            f"a case is positive from {describe_threshold(point)}, which was read for a {point.metric} of "
            f"{point.target:g} on {sets}; there {achieved}"
        )
    return notes


def external_table(evidence: Evidence) -> Table | None:
    """Return the metrics with a column for each external site that has any."""
    results = {site: it.intervals for site, it in (evidence.external or {}).items() if it.intervals.models}
    models = tuple(intervals.models[0] for intervals in results.values())
    return intervals_table(Intervals(models=models), [printable(site) for site in results]) if results else None


def external_notes(evidence: Evidence) -> list[str]:
    """Return the notes below that table."""
    notes = []
    for site, result in (evidence.external or {}).items():
        own = [f"there is no result: {result.intervals.cause}"]
        if result.rows:
            own = [*intervals_notes(result.intervals), *_matrix_notes(result.confusion_matrix)]
        notes += [f"at {site}, {note}" for note in own]
    return notes


def num_sites(evidence: Evidence) -> int:
    """Return the number of sites that a run's figures should cover."""
    return len(evidence.sites) + len(evidence.without)


def pooled_sets(evidence: Evidence) -> str:
    """Name the data of a run's pooled metrics."""
    share = f" of only {len(evidence.sites)} of {num_sites(evidence)} sites" if evidence.without else ""
    return f"the pooled {'test' if evidence.is_test else 'evaluation'} sets{share}"


def print_evidence(evidence: Evidence) -> None:
    """Print a run's tables on stdout, each with its notes."""
    baseline = evidence.baseline
    if evidence.intervals.models:
        console.print_text(f"\nThe model of round {evidence.round}, on {pooled_sets(evidence)}:")
        _print(
            intervals_table(evidence.intervals, ["federated"]),
            [*filter(None, [selection_note(evidence)]), *choice_notes(evidence), *pooled_notes(evidence)],
        )
    elif not baseline:
        console.print_text(f"note: {printable(pooled_notes(evidence)[0])}")
    if baseline and baseline.units:
        console.print_text("\nThe same model against each site's own, within the sites:")
        _print(comparison_table(baseline.metrics, num_sites=num_sites(evidence)), baseline_notes(baseline))
    elif baseline:
        console.print_text(f"note: {printable(baseline_notes(baseline)[0])}")
    if evidence.external:
        console.print_text("\nThe same model at the external sites, which have not trained:")
        _print(external_table(evidence), external_notes(evidence))


def _print(table: Table | None, notes: Sequence[str]) -> None:
    if table:
        console.print_table(table.columns, table.rows)
    for note in notes:
        console.print_text(f"note: {printable(note)}")


def intervals_csv(evidence: Evidence) -> str:
    """Return one row for each pooled metric."""
    (model,) = evidence.intervals.models
    keys = [key for key in _ESTIMATE_KEYS if key != "p_value"]
    rows = ([name, *(getattr(model[name], key) for key in keys)] for name in ordered(model))
    return table_csv(["metric", *keys], rows, is_exact=True)


def external_csv(evidence: Evidence) -> str:
    """Return one row for each metric of each external site."""
    keys = [key for key in _ESTIMATE_KEYS if key != "p_value"]
    rows = (
        [site, result.rows, name, *(getattr(model[name], key) for key in keys)]
        for site, result in (evidence.external or {}).items()
        for model in result.intervals.models
        for name in ordered(model)
    )
    return table_csv(["site", "rows", "metric", *keys], rows, is_exact=True)


def baseline_csv(baseline: Baseline) -> str:
    """Return one row for each metric of the mean, whose site is empty, and of each site."""
    rows = []
    for site, metrics in {"": baseline.metrics, **baseline.sites}.items():
        for name in ordered(metrics):
            it = metrics[name]
            difference = [getattr(it.difference, key) for key in _ESTIMATE_KEYS]
            rows.append([site, name if site else _of_mean(name), it.num_sites, it.federated, it.local, *difference])
    columns = ["site", "metric", "sites", "federated", "local", "difference", *_ESTIMATE_KEYS[1:]]
    return table_csv(columns, rows, is_exact=True)


def _causes(estimates: Mapping[str, MetricEstimate], start: str) -> list[str]:
    names_by_cause: dict[str, list[str]] = {}
    for name in ordered(estimates):
        if cause := estimates[name].cause:
            names_by_cause.setdefault(cause, []).append(name)
    return [f"{start} {formatting.names(names, 8)}: {cause}" for cause, names in names_by_cause.items()]
