"""The built-in task ``table_one``: the characteristics of a study's rows, overall and by group.

Shape letters: N rows, C numeric columns, G groups (all rows first), L a column's levels and then its missing values,
Q quartiles. The only level of a numeric column is its known values.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from fl.analyses import controlled_cells, quartiles
from fl.analyses.base import Analysis, Scope
from fl.analyses.codec import Field, Integers, Moments, RaggedColumns
from fl.analyses.estimates import Estimates
from fl.analyses.regression.design import invalid_argument, read_vector
from fl.analyses.rows import Rows, TableSource, WithoutTarget
from fl.analyses.steps import Fit, FitOptions, Step, Total
from fl.arrays import F64, I64
from fl.data import people_counts, tables
from fl.errors import ConfigError, RunError, TaskError
from fl.system.text import counted
from fl.tasks.builtin.tabular_data import TableOptions
from fl.tasks.builtin.tabular_survey import NO_YES

COUNTS, ALL = "counts", "(all)"
MAX_GROUPS, MAX_LINES = 20, 200
FIGURES = ("count", "percent", "missing", "mean", "sd", "q1", "median", "q3", "resolution", "smd")
_INFINITE = "smd_is_infinite"


@dataclasses.dataclass(frozen=True, kw_only=True)
class TableOne(Analysis):
    """Table 1 of a study: counts, means, quartiles, missing values and standardised differences between groups."""

    kind: ClassVar[str] = "table_one"

    by: str | None = None
    """A column in ``categories`` or ``yes_no`` whose values are the groups. Rows without a value are dropped."""

    complete_cases: bool | tuple[str, ...] = False
    """Drop the rows that lack a value in any of ``columns`` (true), or in the listed columns, such as a model's."""

    def __post_init__(self) -> None:
        if not self._described():
            raise ConfigError("task.columns has no column to describe", hint='name one, as in columns = ["age"]')
        super().__post_init__()
        if self.by is not None and not self._levels(self.by):
            raise ConfigError(
                f"task.by is {self.by}, which is not in task.categories or task.yes_no",
                hint=f'list its values, as in categories = {{ "{self.by}" = ["a", "b"] }}, or yes_no = ["{self.by}"]',
            )
        if ALL in self._groups()[1:]:
            raise ConfigError(f"task.by has the level {ALL}, the name of all rows", hint="rename it in task.value_map")
        lines = sum(self._size(name) - 1 for name in self._described())
        for what, size, limit in (("groups", len(self._groups()) - 1, MAX_GROUPS), ("lines", lines, MAX_LINES)):
            if size > limit:
                hint = "use fewer columns, or merge levels with task.value_map"
                raise ConfigError(f"the table has too many {what}: {size:,}, and the limit is {limit}", hint=hint)

    def source(self) -> TableSource:
        """See ``Analysis``."""
        options = {field.name: getattr(self, field.name) for field in dataclasses.fields(TableOptions)}
        options["columns"] = (*self.columns, *(name for name in self._required() if name not in self.columns))
        return WithoutTarget(**options, target=self.by or self.columns[0], hidden=(), missing="mean")

    def optional_columns(self) -> Sequence[str]:
        """See ``Analysis``."""
        return [name for name in self.columns if name not in self._required()]

    def check_rows(self, rows: Rows) -> None:
        """Refuse a category that is not listed."""
        for name in rows.values:
            if name in self.categories and (rows[name] == len(self.categories[name])).any():
                hint = "list it, or map it with task.value_map or task.missing_values"
                raise TaskError(f"column {name} has a value that task.categories does not list", hint=hint, public=True)

    def scope(self) -> Scope:
        """See ``Analysis``."""
        return Scope(terms=len(self.columns), sums=1 + quartiles.MAX_SUMS * bool(self._numeric()))

    def fields(self, step: Step) -> Mapping[str, Field]:
        """For each column and group: its rows and people by level, and for a number its moments; then histograms."""
        groups, source = len(self._groups()), self.source()
        if step.name == quartiles.STEP:
            return {"bins": Integers(len(self._numeric()) * groups * quartiles.RANKS * quartiles.BINS)}
        if step.name != COUNTS:
            raise TaskError(f"the task {self.kind} has only the steps {COUNTS} and {quartiles.STEP}", public=True)
        fields: dict[str, Field] = {}
        for name in self._described():
            fields[f"levels {name}"] = Integers(groups * 2 * self._size(name), 50)
        for name in self._numeric():
            fields[f"moments {name}"] = Moments(groups)
            fields[f"cells {name}"] = Integers(
                groups * len([controlled_cells.ALL, *controlled_cells.of_columns(source, [name])])
            )
        return fields

    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """See ``fields``."""
        members = [np.ones(len(rows), np.bool_)]
        members += [rows[self.by] == level for level in range(len(self._groups()) - 1)] if self.by else []
        indices: list[slice | I64] = [slice(None), *map(np.flatnonzero, members[1:])]  # faster than masks
        if step.name == quartiles.STEP:
            shape = len(self._numeric()), len(members), quartiles.RANKS
            centres = read_vector(step, "centres", math.prod(shape)).reshape(shape)
            if (np.abs(exponents_C := read_vector(step, "exponents", shape[0])) > 308).any():
                raise invalid_argument("exponents")
            columns = [rows[name] for name in self._numeric()]
            bins = [
                quartiles.count(columns[c][indices[g]], centres[c, g], float(exponents_C[c]))
                for c, g in np.ndindex(*shape[:2])
            ]
            return {"bins": bins}
        found: dict[str, Any] = {}
        source = self.source()
        shares = [rows._person_shares(is_member).astype(np.float64) for is_member in members]
        people = [None if rows._persons is None else rows._persons[index] for index in indices]
        for name in self._described():
            size, by_group = self._size(name), [rows[name][index] for index in indices]
            levels = (np.where(np.isnan(it), size - 1, it if self._levels(name) else 0) for it in by_group)
            found[f"levels {name}"] = [
                [np.bincount(level_N.astype(np.int64, copy=False), weights, size) for weights in (None, own)]
                for level_N, own in zip(levels, shares, strict=True)
            ]
            if not self._levels(name):
                found[f"moments {name}"] = RaggedColumns(by_group)
                known = map(functools.partial(_known_rows, name), by_group, people)
                cells = [controlled_cells.ALL, *controlled_cells.of_columns(source, [name])]
                found[f"cells {name}"] = [[cell.people(own) for cell in cells] for own in known]
        return found

    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        """See ``Analysis``."""
        total = yield Step(COUNTS)
        groups, numeric, min_cell = self._groups(), self._numeric(), options.min_cell
        minimum = min_cell * people_counts.PERSON if min_cell > 1 else 0
        rows_G, shares_G = self._counts(total, self._described()[0]).sum(axis=2)
        for group in itertools.compress(groups, _is_small(shares_G, minimum)):
            which = "" if group == ALL else f" with {self.by} = {group}"
            hint = "merge groups with task.value_map, or add sites"
            raise RunError(f"there are fewer than {_as_people(min_cell)}{which} (analysis.min_cell)", hint=hint)
        moments, people_CG = np.zeros((3, len(numeric), len(groups))), np.zeros((len(numeric), len(groups)))
        for index, name in enumerate(numeric):
            moments[:, index], cells = total[f"moments {name}"], total[f"cells {name}"].reshape(len(groups), -1)
            if not np.isfinite(moments).all():
                raise RunError(f"column {name} is out of range", hint="fl data describe RUN.toml shows extreme values")
            is_small_G = np.asarray(_is_small(cells, min_cell).any(axis=1))
            # A small group's mean is the overall one minus those of the other groups.
            if options._is_in_study:  # another part can give the overall mean, as a model's events do
                is_small_G[1:] = is_small_G.any()
            else:
                is_small_G[0] = is_small_G.any()
            people_CG[index] = np.where(is_small_G, 0, cells[:, 0])
        moments[1:, people_CG == 0] = np.nan
        quartiles_CGQ, resolutions_C = yield from quartiles.search(
            moments, people_CG >= (4 * min_cell if minimum else 1)
        )
        lines: list[dict[str, Any]] = []
        for name in self._described():
            counts_GL, shares_GL = self._counts(total, name)
            shown_GL = np.where(_suppress(shares_GL, minimum), np.nan, counts_GL)
            if name in numeric:
                index = numeric.index(name)
                figures = _of_number(shown_GL, moments[:, index], quartiles_CGQ[index], resolutions_C[index])
            else:
                figures = _of_levels(shown_GL, rows_G)
            levels: list[str | None] = [*self._levels(name)] or [None]
            for (level, group), own in zip(itertools.product(levels, groups), figures, strict=True):
                lines.append({"column": name, "level": level, "group": group, **own})
        if any(_INFINITE in line for line in lines):
            for line in lines:
                line[_INFINITE] = line.pop(_INFINITE, False)
        sizes = [{"group": group, "rows": rows} for group, rows in zip(groups, rows_G, strict=True)]
        title = f"Characteristics of the {'complete cases' if self.complete_cases else 'study population'}"
        return Estimates(
            title=title + (f", by {self.by}" if self.by else ""),
            tables={"characteristics": lines, "group_sizes": sizes},
            notes=list(self._notes(lines, min_cell)),
        )

    def _notes(self, lines: Sequence[Mapping[str, Any]], min_cell: int) -> Iterator[str]:
        if self.complete_cases:
            yield f"Only rows with a value in each of {', '.join(self._required())} are described."
        if not (self._required() or self.group):
            yield "A row in which all these columns are empty is counted only if a column identifies it (task.group)."
        if any(line["percent"] and line["missing"] != 0 for line in lines):
            yield "Percentages are of all rows of a group, including those with a missing value."
        if steps := dict.fromkeys(f"{it['resolution']:g} ({it['column']})" for it in lines if it["resolution"]):
            yield f"Quartiles are computed from values rounded to multiples of {', '.join(steps)}."
        yield from (f"{name} is in days since {self.dates[name]}." for name in self.columns if name in self.dates)
        if self.by:
            pairs = ", averaged over all pairs of groups" if len(self._groups()) > 3 else ""
            yield f"Standardised mean differences (SMD) are absolute and use the known values{pairs}."
        if any(_INFINITE in line for line in lines):
            yield "An SMD is infinite (Inf) if two groups have no value in common."
        if any(line["note"] for line in lines):
            yield (
                f"Figures that describe fewer than {_as_people(min_cell)} (analysis.min_cell) are suppressed, and "
                f"those that would reveal them are suppressed or rounded. Quartiles need {_as_people(4 * min_cell)}."
            )

    def _counts(self, total: Total, name: str) -> I64:
        """Return a column's rows and shares of people, shape ``(2, G, L)``."""
        return total[f"levels {name}"].reshape(-1, 2, self._size(name)).swapaxes(0, 1)

    def _required(self) -> list[str]:
        listed = self.columns if self.complete_cases is True else self.complete_cases or ()
        return list(dict.fromkeys([*listed, *([self.by] if self.by else [])]))

    def _described(self) -> list[str]:
        return [name for name in self.columns if name != self.by]

    def _numeric(self) -> list[str]:
        return [name for name in self._described() if not self._levels(name)]

    def _levels(self, name: str) -> Sequence[str]:
        return NO_YES if name in self.yes_no else [str(tables.as_text(it)) for it in self.categories.get(name, ())]

    def _size(self, name: str) -> int:
        return max(len(self._levels(name)), 1) + 1

    def _groups(self) -> list[str]:
        return [ALL, *(self._levels(self.by) if self.by else ())]


def _known_rows(name: str, values_N: F64, people_N: I64 | None) -> Rows:
    """Return the rows of one column that have a value."""
    is_known_N = ~np.isnan(values_N)
    return Rows(values={name: values_N[is_known_N]}, _persons=None if people_N is None else people_N[is_known_N])


def _as_people(count: int) -> str:
    return counted(count, "person", "people")


def _is_small(counts: I64, minimum: int) -> npt.NDArray[np.bool_]:
    return (counts > 0) & (counts < minimum)


def _suppress(shares_GL: I64, minimum: int) -> npt.NDArray[np.bool_]:
    """Hide levels in all groups at once, until the hidden rows of each group are enough people, or none.

    The counts over all rows then hide as few of those levels as they need. Subtraction gives only sums of hidden cells.
    """
    is_hidden_GL = np.ones(shares_GL.shape, np.bool_)
    for part in (slice(None), slice(1)):
        own = shares_GL[part]
        is_hidden_L = np.asarray(_is_small(own, minimum).any(axis=0))
        for shares_L in own[::-1]:
            if 0 < shares_L[is_hidden_L].sum() < minimum:  # any other level that has rows is large enough
                is_hidden_L[np.where(is_hidden_GL[0] & ~is_hidden_L & (shares_L > 0), shares_L, np.inf).argmin()] = True
        is_hidden_GL[part] = is_hidden_L
    return is_hidden_GL


def _of_levels(shown_GL: F64, rows_G: I64) -> Iterator[dict[str, Any]]:
    """Yield the figures of each level and group. Suppressed counts are NaN."""
    shares = [counts / counts.sum() for counts in shown_GL[1:, :-1] if counts.any()]
    smd = _difference([(it, np.diag(it) - np.outer(it, it)) for it in shares])
    for counts_G in shown_GL.T[:-1]:
        for count, missing, rows in zip(counts_G, shown_GL[:, -1], rows_G, strict=True):
            percent = 100 * count / rows if rows else math.nan
            yield _figures(math.isnan(count + missing), count=count, percent=percent, missing=missing, smd=smd)


def _of_number(shown_GL: F64, moments: F64, quartiles_GQ: F64, resolution: float) -> Iterator[dict[str, Any]]:
    """Yield the figures of each group. Suppressed counts, moments and quartiles are NaN."""
    counts_G, means_G, sds_G = moments
    sds_G = np.where(counts_G > 1, sds_G, np.nan)
    unit = float(np.nan_to_num(sds_G).max()) or 1.0
    present = np.flatnonzero(counts_G)[1:]
    smd = _difference([(means_G[[it]] / unit, np.diag(sds_G[[it]] / unit) ** 2) for it in present])
    for (count, missing), known, mean, sd, own_Q in zip(shown_GL, counts_G, means_G, sds_G, quartiles_GQ, strict=True):
        found = {"mean": mean, "sd": sd, "smd": smd}
        if np.isnan(shown_GL).any():  # the digits of an exact mean reveal its denominator
            digits = -math.floor(math.log10(sd / 30)) if sd > 0 else 15
            found = {"mean": round(mean, digits), "sd": round(sd, digits), "smd": round(smd, 2)}
        if has_quartiles := not math.isnan(own_Q[0]):
            found |= {key: float(f"{it:.15g}") for key, it in zip(FIGURES[5:9], [*own_Q, resolution], strict=True)}
        yield _figures(math.isnan(count) or (known > 0 and not has_quartiles), count=count, missing=missing, **found)


def _figures(is_suppressed: bool, /, **found: float) -> dict[str, Any]:
    known = {key: int(it) if key in ("count", "missing") else it for key, it in found.items() if math.isfinite(it)}
    if found["smd"] == math.inf:  # JSON has no such number
        known[_INFINITE] = True
    return {**dict.fromkeys(FIGURES), **known, "note": "suppressed" if is_suppressed else ""}


def _difference(groups: Sequence[tuple[F64, F64]]) -> float:
    """Return the mean standardised difference (Yang and Dalton, 2012) over pairs of means and covariances, or NaN."""
    distances = []
    for (mean, covariance), (other, other_covariance) in itertools.combinations(groups, 2):
        gap, pooled = mean - other, (covariance + other_covariance) / 2
        if not np.isfinite(pooled).all():
            return math.nan
        solved = np.linalg.pinv(pooled, 1e-10, hermitian=True) @ gap
        overlaps = np.allclose(pooled @ solved, gap)  # otherwise the distance is infinite
        distances.append(math.sqrt(max(float(gap @ solved), 0)) if overlaps else math.inf)
    return sum(distances) / len(distances) if distances else math.nan
