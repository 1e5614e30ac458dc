"""Small-cell suppression: a site reports no count from 1 to ``min_cell - 1`` (``data.min_cell`` in its policy).

Each site suppresses its own counts, also under secure aggregation, because it cannot see the total and the centre
cannot be trusted to suppress. The rows of a small cell are moved into a large cell instead of being left out. A
column's counts therefore still add up to the number of rows, so subtraction recovers nothing, and a small cell looks
like an empty one. A data warning that does not depend on the data informs the centre. The sums of an evaluation also
say what is merged or withheld, so that the centre reports no figure that this has bent (``fl.metrics.pooled``).

Shape letters: N rows, B buckets.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
import string
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.data import data_warnings, people_counts
from fl.metrics import example_parts, pooled, requested_name, score_bins
from fl.protocol.tags import Tag, with_tag
from fl.secagg.errors import PolicyError
from fl.tasks.data.survey import Survey
from fl.tasks.data.units import protected_people
from fl.tasks.interface.site import Site

if TYPE_CHECKING:
    from fl.tasks.base import Task
    from fl.tasks.trainer.loop import EvaluationResult

STATISTICS = (
    "they are reported as 0 and added to a larger count, and rare numbers may be replaced by common ones, "
    "so the statistics are approximate"
)
CLASSES = with_tag(
    "such a class is counted as the largest one, so balanced class weights and class counts are approximate",
    Tag.MERGED_CLASSES,
)
METRICS = "a metric of classes may therefore omit this site, be named as approximate, or have no value"

CONFUSION, HISTOGRAM = re.compile(r"(hit|there|said)\d+"), re.compile(r"(of|not)\d+\.\d+")
_MATRIX = re.compile(r"cell\d+")
"""The names of the counts in ``fl.metrics.pooled``."""


def min_cell_of(site: Site | None) -> int:
    """Return a site's threshold; 1 if it suppresses nothing, or if a program computes an answer without a site."""
    return 1 if site is None else site.access.min_cell


def suppress_survey(survey: Survey, min_cell: int) -> Survey:
    """Return a survey in which no count of a column is small. If rows have groups, a cell's groups are counted.

    Raises:
        PolicyError: If the number of rows or people is itself small.
    """
    if min_cell <= 1:
        return survey
    check_size(survey, min_cell)
    _warn(min_cell, STATISTICS)
    values = dict(survey.values)
    for column in survey.columns:
        if column.name in values:
            values_N = np.asarray(values[column.name], np.float64)
            groups_N = np.arange(len(values_N)) if survey.groups is None else np.asarray(survey.groups)
            suppress = _numbers if column.kind in ("number", "date") else _categories
            values[column.name] = suppress(values_N, groups_N, min_cell)
    return dataclasses.replace(survey, values=values)


def check_size(survey: Survey, min_cell: int) -> None:
    """Refuse data whose number of rows or people, which every answer contains, is below ``min_cell``.

    Raises:
        PolicyError: With the policy key, but not the actual number.
    """
    if min_cell > 1 and min(survey.rows, survey.rows if survey.people is None else survey.people) < min_cell:
        raise PolicyError(f"the site has fewer rows or people than its policy requires (data.min_cell = {min_cell})")


def merge_buckets(counts_B: I64, min_cell: int, *, shares_B: I64 | None = None) -> I64:
    """Merge neighbouring small buckets of a histogram until each is empty or has ``min_cell`` values.

    A merged count goes to the bucket of its median value. The total must be 0 or at least ``min_cell``.
    With each bucket's shares of people (``fl.data.people_counts``), the minimum counts people.

    Example:
        >>> merge_buckets(np.array([1, 0, 2, 3, 9, 1]), 5).tolist()
        [0, 0, 6, 0, 10, 0]
    """
    if min_cell <= 1:
        return counts_B
    merged_B = np.zeros_like(counts_B)
    np.add.at(merged_B, _merged_buckets(counts_B, min_cell, shares_B), counts_B)
    return merged_B


def _merged_buckets(counts_B: I64, min_cell: int, shares_B: I64 | None) -> I64:
    """Return the bucket to which ``merge_buckets`` moves each bucket's values."""
    sizes_B, min_cell = (counts_B, min_cell) if shares_B is None else (shares_B, min_cell * people_counts.PERSON)
    runs: list[list[int]] = []
    size = min_cell
    for bucket in np.flatnonzero(counts_B).tolist():
        if size >= min_cell:
            runs.append([])
            size = 0
        runs[-1].append(bucket)
        size += int(sizes_B[bucket])
    if size < min_cell and len(runs) > 1:
        runs[-2:] = [runs[-2] + runs[-1]]
    targets_B = np.arange(len(counts_B))
    for run in runs:
        cumulative = np.cumsum(counts_B[run])
        targets_B[run] = run[int(np.searchsorted(cumulative, cumulative[-1] / 2))]
    return targets_B


@dataclasses.dataclass
class People:
    """The people behind an evaluation or class counts. Where they are unknown, the examples are counted.

    Attributes:
        classes: The people in each class.
        errors: The people among each class's true positives, false negatives and false positives.
        matrix: The people in each cell of the confusion matrix.
        shares: The shares of people in the buckets of each score histogram.
    """

    classes: Sequence[int] = ()
    errors: Sequence[int] = ()
    matrix: Sequence[int] = ()
    shares: dict[str, I64] = dataclasses.field(default_factory=dict)


@contextlib.contextmanager
def counting_people(task: Task, site: Site | None) -> Iterator[People]:
    """Count the people in the cells of the evaluation that runs in this context. The result is filled on exit."""
    found = People()
    if not (site and site.access.id_column):
        yield found
        return
    with example_parts.collecting(wants_values=False) as examples:
        yield found
    batches = examples.cells
    people_N = protected_people(task, site, "evaluation") if batches else None
    if people_N is None or len(people_N) != sum(len(batch["finite"]) for batch in batches):
        return
    if examples.places_N is not None:
        people_N = people_N[examples.places_N]
    cells = {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
    actual_N, predicted_N = cells.pop("actual"), cells.pop("predicted")
    people_N, is_hit_N = people_N[cells.pop("finite") == 1], actual_N == predicted_N
    found.classes = people_counts.count(actual_N, people_N).tolist()
    found.errors = [
        *people_counts.count(2 * actual_N + is_hit_N, people_N),
        *people_counts.count(predicted_N[~is_hit_N], people_N[~is_hit_N]),
    ]
    pairs_N = np.unique(predicted_N * len(found.classes) + actual_N, return_inverse=True)[1]
    found.matrix = people_counts.count(pairs_N, people_N).tolist()
    for label in filter(str.isdecimal, cells):
        bins_N = cells[label]
        for key, chosen in (("of", actual_N == int(label)), ("not", actual_N != int(label))):
            found.shares[key + label] = np.bincount(
                bins_N[chosen], people_counts.shares(people_N[chosen]), score_bins.BINS
            )


def suppress_sums(
    sums: Mapping[str, float], min_cell: int, *, is_masked: bool, people: People | None = None
) -> dict[str, float]:
    """Suppress the small counts among class counts, or among the sums of an evaluation (``fl.metrics.pooled``).

    Moving errors to correct predictions would inflate the metrics, so the counts of an evaluation are withheld as a
    whole if a class is small. Under masks nothing else decides that, so the sites are not selected by their results.
    Unmasked confusion counts are also withheld if a number of hits or errors is small.

    Raises:
        PolicyError: If no class count is large enough.
    """
    if min_cell <= 1:
        return dict(sums)
    people = people or People()
    if pooled.OUTPUTS in sums:
        return {**sums, **_class_counts(sums, min_cell, people.classes)}
    confusion = {name: value for name, value in sums.items() if CONFUSION.fullmatch(name)}
    scores = {name: value for name, value in sums.items() if HISTOGRAM.fullmatch(name)}
    matrix = {name: value for name, value in sums.items() if _MATRIX.fullmatch(name)}
    if confusion or scores:
        _warn(min_cell, METRICS)
    others = {
        name: value for name, value in sums.items() if not (name in confusion or name in scores or name in matrix)
    }
    if pooled.BAD in others:  # the metrics are undefined for any number of non-finite outputs
        others[pooled.BAD] = max(others[pooled.BAD], min_cell)
    cells = [*confusion_cells(confusion, is_masked), *people.classes, *(() if is_masked else people.errors)]
    if confusion and any(0 < count < min_cell for count in cells):
        others[pooled.WITHOUT_COUNTS if is_masked else pooled.WITHHELD_COUNTS] = 1
    elif matrix and not is_masked and any(0 < count < min_cell for count in (*matrix.values(), *people.matrix)):
        others |= confusion | {pooled.WITHHELD_MATRIX: 1}
    else:
        others |= confusion | matrix
    others.pop(pooled.TIED, None)
    unequal = others.pop(pooled.UNEQUAL, 0) // min_cell * min_cell
    if histograms := _score_histograms(scores, min_cell, people.shares):
        others |= {pooled.MERGED: min_cell} | ({pooled.UNEQUAL: unequal} if unequal else {})
        if people.shares:
            others[pooled.MERGED_PEOPLE] = 1
    elif scores:
        others[pooled.WITHOUT_SCORES] = 1
    return others | histograms


def smallest_matrix_cell(cells: Mapping[str, I64], people: People) -> int:
    """Return the fewest examples or people in a cell of the confusion matrix that has any; 0 without classes."""
    if not cells:
        return 0
    counts = np.unique(np.column_stack([cells["actual"], cells["predicted"]]), axis=0, return_counts=True)[1]
    return int(min(filter(None, (*counts, *people.matrix)), default=0))


def suppress_evaluation(
    evaluated: EvaluationResult, names: Sequence[str], min_cell: int, *, is_masked: bool, people: People | None = None
) -> EvaluationResult:
    """Apply ``suppress_sums`` to an evaluation, and compute the metrics ``names`` from the remaining counts."""
    if min_cell <= 1:
        return evaluated
    sums = suppress_sums(evaluated.sums, min_cell, is_masked=is_masked, people=people)
    counted = pooled.values(pooled.of_classes(names, sums), sums)
    replaced = set(map(requested_name, counted))
    metrics = {name: value for name, value in evaluated.metrics.items() if name not in replaced} | counted
    return dataclasses.replace(evaluated, sums=sums, metrics=metrics)


def mark(description: Mapping[str, Any], min_cells: Mapping[str, int], num_sites: int) -> dict[str, Any]:
    """At the centre: mark the statistics of sites that suppress, given each such site's ``min_cell``.

    A count of 0 becomes ``None``, because it may stand for a few rows at each site. Each site adds those rows to its
    largest count, so a column of categories gets ``merged``; see ``_merged_counts``.
    """
    if not min_cells:
        return dict(description)
    columns = []
    for column in description["columns"]:
        marked = {**column, **{key: column[key] or None for key in ("count", "missing", "other") if key in column}}
        if "values" in column:
            marked["values"] = {value: count or None for value, count in column["values"].items()}
            marked["merged"] = _merged_counts(marked, num_sites)
        columns.append(marked)
    if lines := description.get("exclusions"):
        description = {**description, "exclusions": [{**it, "excluded": it["excluded"] or None} for it in lines]}
    suppressed = {"min_cell": max(min_cells.values()), "sites": sorted(min_cells)}
    return {**description, "columns": columns, "suppressed": suppressed}


def _merged_counts(column: Mapping[str, Any], num_sites: int) -> dict[str, str]:
    """Return by value how its count relates to the true one: ``at most`` or ``about``.

    With several sites, a count may both include other rows and lack some of its own, unless it is the only one.
    """
    counts = {value: count for value, count in column["values"].items() if count}
    if num_sites == 1:
        return {value: "at most" for value, count in counts.items() if count == max(counts.values())}
    is_alone = len(counts) == 1 and not (column.get("missing") or column.get("other"))
    return dict.fromkeys(counts, "at most" if is_alone else "about")


def _warn(min_cell: int, effect: str) -> None:
    text = f"counts below {min_cell} are suppressed (data.min_cell in the site's policy): {effect}"
    data_warnings.warn(text, public=text)


def _categories(values_N: F64, groups_N: npt.NDArray[Any], min_cell: int) -> F64:
    """Move the rows of small cells, missing values among them, into the largest cell; or all to missing."""
    cells_N = np.nan_to_num(values_N + 1).astype(np.int64)  # cell 0 holds the missing values
    sizes = people_counts.count(cells_N, groups_N, int(cells_N.max(initial=0)) + 1)
    largest = int(sizes.argmax()) if sizes.max() >= min_cell else 0
    cells_N = np.where(sizes[cells_N] < min_cell, largest, cells_N)
    return np.where(cells_N == 0, np.nan, cells_N - 1)


def _numbers(values_N: F64, groups_N: npt.NDArray[Any], min_cell: int) -> F64:
    """Hide a few present or missing values, and a few rare values, whose count the exact sums would reveal."""

    def is_small(mask_N: npt.NDArray[np.bool_]) -> bool:
        return people_counts.distinct(groups_N[mask_N]) < min_cell

    is_missing_N = np.isnan(values_N)
    if is_small(~is_missing_N):
        return np.full(len(values_N), np.nan)
    values_N = values_N.copy()
    if is_small(is_missing_N):
        values_N[is_missing_N] = np.quantile(values_N[~is_missing_N], 0.5, method="lower")
    rows = np.flatnonzero(~np.isnan(values_N))
    distinct, cells = np.unique(values_N[rows], return_inverse=True)
    is_common = people_counts.count(cells, groups_N[rows], len(distinct)) >= min_cell
    is_rare_N = np.zeros(len(values_N), np.bool_)
    is_rare_N[rows] = ~is_common[cells]
    if is_common.any() and is_small(is_rare_N):
        common = distinct[is_common]
        with np.errstate(over="ignore", invalid="ignore"):
            values_N[is_rare_N] = [common[np.abs(common - value).argmin()] for value in values_N[is_rare_N]]
    return values_N


def _class_counts(sums: Mapping[str, float], min_cell: int, people: Sequence[int]) -> dict[str, float]:
    _warn(min_cell, CLASSES)
    counts = {name: count for name, count in sums.items() if name != pooled.OUTPUTS}
    sizes = counts | {pooled.class_sum_name(label): float(count) for label, count in enumerate(people)}
    largest = max(counts, key=sizes.__getitem__)
    if sizes[largest] < min_cell:
        unit = "people" if people else "examples"
        raise PolicyError(f"no class has as many {unit} as the site's policy requires (data.min_cell = {min_cell})")
    reported = {name: count if sizes[name] >= min_cell else 0.0 for name, count in counts.items()}
    return reported | {largest: counts[largest] + sum(counts.values()) - sum(reported.values())}


def confusion_cells(confusion: Mapping[str, float], is_masked: bool) -> list[float]:
    """Return the size of each class and, if unmasked, its true positives, false negatives and false positives."""
    cells = []
    for label in {name.lstrip(string.ascii_lowercase) for name in confusion}:
        hits, actual, predicted = (confusion.get(key + label, 0) for key in ("hit", "there", "said"))
        cells += [actual] if is_masked else [actual, hits, actual - hits, predicted - hits]
    return cells


def _score_histograms(scores: Mapping[str, float], min_cell: int, shares: Mapping[str, I64]) -> dict[str, float]:
    histograms: dict[str, I64] = {}
    for name, count in scores.items():
        prefix, _, bucket = name.partition(".")
        histograms.setdefault(prefix, np.zeros(score_bins.BINS, np.int64))[int(bucket)] = count
    sizes = [*(it.sum() for it in histograms.values()), *(it.sum() // people_counts.PERSON for it in shares.values())]
    if any(0 < size < min_cell for size in sizes):
        return {}
    merged = {
        prefix: merge_buckets(counts_B, min_cell, shares_B=shares.get(prefix))
        for prefix, counts_B in histograms.items()
    }
    return {
        f"{prefix}.{bucket}": int(counts_B[bucket])
        for prefix, counts_B in merged.items()
        for bucket in np.flatnonzero(counts_B)
    }
