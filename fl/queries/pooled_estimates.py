"""Derives the values of a script's call of ``pooled``, with their errors, from the sums of ``pooled_values``.

The result is the call's *entry* in the override ``pooled`` of ``[task]``, and so in a model's header:

========== =============================================================================================
``call``   the ``Call``
``values`` nested lists by the name of a value, such as ``mean``; ``None`` where the data allows no value
``errors`` the same for their errors
``labels`` the names of the columns and classes
``rows``   the rows of all sites
========== =============================================================================================

An error covers the width of a bucket, and the values that sites may have changed to hide small counts
(``fl.queries.suppression``). No site says whether it has, so the error assumes that all have changed the most.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fl.config import to_dict
from fl.queries.distribution import Distribution
from fl.queries.grouped_rows import Tails
from fl.queries.limbs import FLOAT_UNIT
from fl.queries.log_histogram import LinearGrid
from fl.queries.statistics import Description, Window
from fl.tasks.script.pooled_calls import Call, call_of
from fl.tasks.script.supplied.fedfleet_script import STATISTICS

MIN_PEOPLE = 5
"""The fewest people beyond a quantile, and values behind a mean, also where no site has a ``min_cell``."""
REACH = 3.0
"""The errors of moments hold if the changed values lie within so many standard deviations of the mean."""

Estimate = tuple[float, float]
"""A value and its error."""
_NONE: Estimate = (math.nan, math.nan)


def windows_of(call: Call, first: Mapping[str, Description]) -> tuple[Window, ...]:
    """Return the grids of the second pass; none if the call needs none."""
    windows: list[Window] = []
    for source, description in first.items():
        shares = call.shares(source)
        varying = [it for it in description.distributions.values() if it.deviation and it.count > 2 * MIN_PEOPLE]
        if shares:
            windows += [_window(distribution, shares) for distribution in varying]
    return tuple(windows)


def _window(distribution: Distribution, shares: Sequence[float]) -> Window:
    """Cover the quartiles and the quantiles. Unlike a grid of standard deviations, an outlier cannot widen it."""
    last = distribution.count - 1
    lowest = min(0.25, *shares)
    highest = max(0.75, *shares)
    low, low_error = distribution.value_at(math.floor(lowest * last))
    high, high_error = distribution.value_at(math.ceil(highest * last))
    at_least = _cantelli(distribution, lowest)[0]
    at_most = _cantelli(distribution, highest)[1]
    low = max(low - low_error, at_least)
    high = min(high + high_error, at_most)
    if not low < high:
        low, high = at_least, at_most
    linear = LinearGrid.covering(low, high)
    return Window(column=distribution.column.name, linear=linear, log=distribution.finer_grids()[1])


def _cantelli(distribution: Distribution, share: float) -> tuple[float, float]:
    """Return the bounds on a quantile that follow from the mean and the standard deviation of any data."""
    odds = math.sqrt(share / (1 - share))
    low = distribution.mean - distribution.deviation / odds
    high = distribution.mean + distribution.deviation * odds
    return max(low, -sys.float_info.max), min(high, sys.float_info.max)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Estimator:
    """The decoded sums of one call.

    Attributes:
        call: The call.
        arrays: By ``Argument.source``, with the histograms of both passes.
        tails: By column, if rows have groups.
        min_cells: The threshold of each site that suppresses small counts.
    """

    call: Call
    arrays: Mapping[str, Description]
    tails: Mapping[str, Tails]
    min_cells: Sequence[int]

    @property
    def min_people(self) -> int:
        """The fewest people beyond a quantile."""
        return max([MIN_PEOPLE, *self.min_cells])

    def entry(self, rows: int) -> dict[str, Any]:
        """Return the call's entry, without its labels."""
        values = {}
        errors = {}
        for statistic, argument in self.call.arguments.items():
            description = self.arrays[argument.source]
            for name in STATISTICS[statistic]:
                estimates = np.array([self._of_column(name, description, facts) for facts in description.counts])
                if name == "counts":
                    estimates = estimates.reshape(*argument.shape, -1, 2)
                elif name == "quantiles" and self.call.has_q_axis:
                    estimates = estimates.swapaxes(0, 1).reshape(-1, *argument.shape, 2)
                else:
                    estimates = estimates.reshape(*argument.shape, 2)
                plain = np.where(np.isfinite(estimates), estimates, np.array(None))
                values[name] = plain[..., 0].tolist()
                errors[name] = plain[..., 1].tolist()
        return {"call": to_dict(self.call), "values": values, "errors": errors, "rows": rows}

    def _of_column(self, name: str, description: Description, facts: Mapping[str, Any]) -> list[Estimate]:
        num_hidden = self._num_hidden(description)
        if name == "counts":
            return _counts(facts, self.call.arguments["counts"].num_classes, num_hidden)
        shares = self.call.q if name == "quantiles" else (0.5,)
        distribution = description.distributions.get(facts["name"])
        if distribution is None or min(distribution.count, description.people or 0) < self.min_people:
            return [_NONE] * len(shares)
        if name in ("median", "quantiles"):
            # A site may fill missing values, replace rare ones, and merge buckets.
            return [self._quantile(distribution, share, 3 * num_hidden) for share in shares]
        return [_moment(name, distribution, 2 * num_hidden)]

    def _num_hidden(self, description: Description) -> int:
        """Return the values in one small cell at each site, for people with the mean number of values."""
        values_each = math.ceil(description.rows / max(1, description.people or 0))
        return values_each * sum(min_cell - 1 for min_cell in self.min_cells)

    def _quantile(self, distribution: Distribution, share: float, slack: int) -> Estimate:
        """Interpolate as NumPy does. The true quantile lies within ``slack`` ranks of the estimate's."""
        rank = round(share * (distribution.count - 1), 9)
        below = math.floor(rank)
        above = math.ceil(rank)
        if not (self._is_inner(distribution, below) and self._is_inner(distribution, above)):
            return _NONE
        low, _ = distribution.value_at(below)
        high, _ = distribution.value_at(above)
        value = low if low == high else low * (1 - rank % 1) + high * (rank % 1)
        if not slack:
            return value, max(distribution.value_at(below)[1], distribution.value_at(above)[1])
        at_least, at_most = _cantelli(distribution, share)  # a value further out must not leave as an error either
        if self._is_inner(distribution, below - slack):
            low, error = distribution.value_at(below - slack)
            at_least = low - error
        if self._is_inner(distribution, above + slack):
            high, error = distribution.value_at(above + slack)
            at_most = high + error
        return value, max(abs(value - at_least), abs(at_most - value))

    def _is_inner(self, distribution: Distribution, rank: int) -> bool:
        """Return whether enough people lie on both sides of the value with this rank."""
        # A site moves merged values to their median, so only half of those beyond a bucket are certain to be there.
        margin = 2 * self.min_people if self.min_cells else self.min_people
        if not margin <= rank < distribution.count - margin:
            return False
        value, error = distribution.value_at(rank)
        tails = self.tails.get(distribution.column.name)
        return math.isfinite(error) and (tails is None or tails.fewest_beyond(value) >= self.min_people)


def _counts(facts: Mapping[str, Any], num_classes: int, num_hidden: int) -> list[Estimate]:
    """A site adds each small count, also of the missing and the unlisted values, to its largest."""
    if "values" not in facts:
        return [_NONE] * num_classes
    return [(count, num_hidden * (num_classes + 1 if count else 1)) for count in facts["values"].values()]


def _moment(name: str, distribution: Distribution, num_changed: int) -> Estimate:
    share_changed = min(1.0, num_changed / distribution.count)
    reach = REACH * distribution.deviation
    if name == "mean":
        return distribution.mean, 2 * reach * share_changed
    if name == "std":
        return distribution.deviation, REACH * reach * share_changed
    try:
        total = distribution.total / (1 << FLOAT_UNIT)
    except OverflowError:
        return _NONE
    return total, num_changed * max(abs(distribution.mean) + reach, 2 * reach)


def is_entry(entry: object) -> bool:
    """Return whether an untrusted value has the form of an entry."""
    if not isinstance(entry, dict) or (call := call_of(entry.get("call"))) is None:
        return False
    try:
        shapes = [{name: np.array(it, float).shape for name, it in entry[key].items()} for key in ("values", "errors")]
    except (KeyError, AttributeError, TypeError, ValueError, OverflowError):
        return False
    return shapes[0] == shapes[1] == _shapes(call) and are_labels(entry.get("labels", {}), call)


def _shapes(call: Call) -> dict[str, tuple[int, ...]]:
    shapes: dict[str, tuple[int, ...]] = {}
    for statistic, argument in call.arguments.items():
        shape = argument.shape
        if statistic == "counts":
            shape = (*shape, argument.num_classes)
        elif statistic == "quantiles" and call.has_q_axis:
            shape = (len(call.q), *shape)
        shapes |= dict.fromkeys(STATISTICS[statistic], shape)
    return shapes


def are_labels(labels: object, call: Call) -> bool:
    """Return whether an untrusted value names a call's columns and classes, or some of them."""
    if not isinstance(labels, dict) or not labels.keys() <= {"columns", "classes"}:
        return False
    columns = labels.get("columns", {})
    lengths = {name: it.num_columns for statistic, it in call.arguments.items() for name in STATISTICS[statistic]}
    if not (isinstance(columns, dict) and all(_are_names(columns[name], lengths.get(name)) for name in columns)):
        return False
    counts = call.arguments.get("counts")
    return "classes" not in labels or _are_names(labels["classes"], counts.num_classes if counts else 0)


def _are_names(names: object, length: int | None) -> bool:
    return isinstance(names, list) and len(names) == length and all(isinstance(name, str) for name in names)


def column_name(entry: Mapping[str, Any], value: str, index: int) -> str:
    """Return the name of a value's column in its table, or else its number."""
    names = entry.get("labels", {}).get("columns", {}).get(value)
    return str(names[index]) if names else str(index)


def by_column(entry: Mapping[str, Any], value: str, key: str = "values") -> np.ndarray[Any, Any]:
    """Return a value, or with ``key`` its errors, with a row for each column and an entry for each share or class."""
    array = np.array(entry[key][value], float)
    if value == "counts":
        return array.reshape(-1, array.shape[-1])
    return array.reshape(len(entry["call"]["q"]) if value == "quantiles" else 1, -1).T
