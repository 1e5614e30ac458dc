"""The built-in task ``gbdt``: its options, the two sums that find the bins, and its result.

Shape letters: C columns, B coarse buckets, G fine buckets.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fl import seeding
from fl.analyses.base import Analysis, Scope
from fl.analyses.codec import Field, Integers, Moments, pack_float64
from fl.analyses.controlled_cells import ALL, CELLS, SHARES, Cell, of_columns
from fl.analyses.estimates import Estimates
from fl.analyses.gbdt import binning, histograms
from fl.analyses.gbdt.boosting import Booster
from fl.analyses.gbdt.histograms import MAX_ROWS, HistogramRequest
from fl.analyses.gbdt.row_state import RowState
from fl.analyses.gbdt.trees import MAX_DEPTH, NO_SPLIT, Bools, Forest, invalid_tensor, read_float64, read_integers
from fl.analyses.query import MAX_LENGTH, PREFIX
from fl.analyses.rows import Rows, TableSource
from fl.analyses.steps import Fit, FitOptions, Step, Total
from fl.arrays import F64, I64, Arrays
from fl.config.bounds import NonNegative, PositiveInt, PositiveShare, Range, check_bounds
from fl.data import people_counts
from fl.errors import ConfigError, RunError, TaskError
from fl.queries.base import HEAD
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.queries.noised import Noised

COARSE, FINE = "ranges", "quantiles"
"""The names of the two sums that find the bins."""

MAX_TREES, MAX_BINS = 1000, 256


@dataclasses.dataclass(frozen=True, kw_only=True)
class BoostedTrees(Analysis):
    """Gradient-boosted trees for binary classification or regression, fitted from sums of gradient histograms.

    The model is the same for every division of the rows among sites. Columns need no scaling, and may have missing
    values and categories that ``categories`` does not list.
    """

    kind: ClassVar[str] = "gbdt"

    target: str
    """The column to predict. Rows in which it is missing are dropped."""

    classes: tuple[str | int | float | bool, ...] = ()
    """The target's two values; the second is the event. Without them, the task is a regression with squared error."""

    trees: Annotated[int, Range(at_least=1, at_most=MAX_TREES)] = 100
    """The number of trees, at most 1,000."""

    depth: Annotated[int, Range(at_least=1, at_most=MAX_DEPTH)] = 6
    """The largest number of splits from a tree's root to a leaf, at most 10. Each level doubles the size of a sum."""

    learning_rate: PositiveShare = 0.15
    """The factor by which each tree's leaf values are shrunk, above 0 and at most 1."""

    bins: Annotated[int, Range(at_least=2, at_most=MAX_BINS)] = 256
    """The largest number of quantile bins of a numeric column, 2 to 256."""

    bins_per_sum: Annotated[int, Range(at_least=2, at_most=MAX_BINS)] = 16
    """The number of bins, 2 to 256, into which each sum merges a numeric column's bins, at edges that vary at random.

    Fewer bins regularise the model and make the sums smaller. With at least ``bins``, every node tries every edge.
    """

    min_leaf: PositiveInt = 20
    """The smallest number of rows in a leaf, over all sites. ``analysis.min_cell`` applies if it is larger."""

    l2: NonNegative = 2.0
    """The L2 penalty on leaf values, which is added to a leaf's sum of Hessians."""

    growth: Literal["pipelined", "sequential"] = "pipelined"
    """``pipelined`` starts a tree in every sum, and takes ``trees + depth + 1`` sums.

    ``sequential`` finishes each tree before the next, as XGBoost does, and takes up to ``trees * depth + 2`` sums.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.classes) > 2:
            raise ConfigError(
                f"task.classes names {len(self.classes)} classes, but gbdt supports two",
                hint="merge classes with task.value_map, or use the task tabular",
            )
        check_bounds(self, "task.")
        self._check_size(1 << 15, ConfigError)

    def source(self) -> TableSource:
        return self.table(self.target, classes=self.classes)

    def optional_columns(self) -> Sequence[str]:
        return self.columns

    def scope(self) -> Scope:
        tree_sums = self.trees + self.depth - 1 if self.growth == "pipelined" else self.trees * self.depth
        return Scope(depth=self.depth, sums=2 + tree_sums)

    def private_query(self) -> Noised:
        raise ConfigError(
            "the task gbdt does not support [privacy], because its splits are chosen from exact histograms",
            hint="leave the table out, or train the task tabular with [privacy]",
        )

    def predict(self, model: Arrays, rows: Rows) -> F64:
        return Forest.from_arrays(model).predict(rows.matrix(self.columns))

    def fields(self, step: Step) -> Mapping[str, Field]:
        if step.name == COARSE:
            target = Integers(1) if self.classes else Moments(1)
            return {"target": target, "counts": Integers(len(self._numeric()) * binning.COARSE_SIZE)}
        if step.name == FINE:
            return {"counts": Integers(sum(len(grid_G) for grid_G in self._grids(step)))}
        return self._request(step).fields(is_binary=bool(self.classes))

    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        if step.name == COARSE:
            target = rows[self.target].sum() if self.classes else rows.matrix([self.target])
            return {"target": target, "counts": [binning.count_coarse(rows[name]) for name in self._numeric()]}
        if step.name == FINE:
            grids = zip(self._numeric(), self._grids(step), strict=True)
            return {"counts": np.concatenate([binning.count_fine(rows[name], grid_G) for name, grid_G in grids])}
        return self._request(step).answer(self._state(rows), rows[self.target], is_binary=bool(self.classes))

    def _event_column(self) -> str | None:
        return self.target if self.classes else None

    def _cells(self) -> list[Cell]:
        return [ALL, *of_columns(self.source(), [self.target])]

    def _share_field(self, step: Step) -> Field | None:
        if step.name == histograms.STEP:
            request = self._request(step)
            return Integers(request.size(), request.rows.bit_length() + people_counts.SHARE_BITS)
        return Integers(sum(map(len, self._grids(step))), 50) if step.name == FINE else None

    def _shares(self, step: Step, rows: Rows) -> npt.ArrayLike:
        shares_N = rows._memoise("shares", lambda: rows._person_shares(np.ones(len(rows), np.bool_)))
        if step.name == FINE:
            grids = zip(self._numeric(), self._grids(step), strict=True)
            return np.concatenate([binning.count_fine(rows[name], grid, weights_N=shares_N) for name, grid in grids])
        return self._request(step).shares(self._state(rows), shares_N)

    def _state(self, rows: Rows) -> RowState:
        return rows._memoise(f"trees on {self.columns}", lambda: RowState([rows[name] for name in self.columns]))

    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        min_leaf = max(self.min_leaf, options.min_cell)
        first = yield Step(COARSE)
        self._check_rows(first.rows, min_leaf)
        self._check_size(first.rows, RunError)
        base, scale = (self._log_odds(first, options.min_cell), 1.0) if self.classes else self._target_scale(first)
        edges = yield from self._find_edges(first["counts"], max(1, options.min_cell))
        booster = Booster(
            forest=Forest.empty(self._categorical(), self.trees, self.depth, base=base, scale=scale),
            edges=edges,
            bins_per_sum=self._max_bins(),
            random=seeding.generator(options.seed, "gbdt"),
            rows=first.rows,
            is_binary=bool(self.classes),
            is_pipelined=self.growth == "pipelined",
            learning_rate=self.learning_rate,
            l2=self.l2,
            min_leaf=min_leaf,
            min_people=options.min_cell if CELLS in first.values and options.min_cell > 1 else 0,
        )
        yield from booster.grow()
        return self._estimates(booster, first)

    def _numeric(self) -> list[str]:
        return [name for name in self.columns if name not in self.categories and name not in self.yes_no]

    def _categorical(self) -> Bools:
        return np.array([name in self.categories for name in self.columns])

    def _max_bins(self) -> list[int]:
        """Return the most bins of each column in a sum. A categorical column has one for all unlisted values."""
        fixed = dict.fromkeys(self.yes_no, 2) | {name: len(values) + 1 for name, values in self.categories.items()}
        return [fixed.get(name, min(self.bins, self.bins_per_sum)) for name in self.columns]

    def _grids(self, step: Step) -> list[I64]:
        columns = len(self._numeric())
        pieces_CB = read_integers(step.arrays, "pieces", (columns, binning.COARSE_BUCKETS), 0, binning.MAX_PIECES)
        if not columns or (pieces_CB.sum(axis=1) > binning.MAX_PIECES).any():
            raise invalid_tensor("pieces")
        return list(map(binning.fine_grid, pieces_CB, read_float64(step.arrays, "bulk", (columns,))))

    def _request(self, step: Step) -> HistogramRequest:
        if step.name != histograms.STEP:
            raise TaskError("the task gbdt has no sum of this name", public=True)
        return HistogramRequest.from_step(step, trees=self.trees, depth=self.depth, max_bins=self._max_bins())

    def _find_edges(self, coarse: I64, min_rows: int) -> Fit[list[F64]]:
        """Return the upper edges of each column's bins. Categories and yes/no values have one bin each."""
        edges = {
            name: np.append(np.arange(bins - 1) + 0.5, binning.LAST_EDGE)
            for name, bins in zip(self.columns, self._max_bins(), strict=True)
        }
        if numeric := self._numeric():
            pieces, bulk = zip(*map(binning.plan_grid, coarse.reshape(len(numeric), -1)), strict=True)
            step = Step(FINE, arrays={"pieces": np.array(pieces, np.float32), "bulk": pack_float64(bulk)})
            total = yield step
            counts = total["counts"]
            if min_rows > 1 and SHARES in total.values and (total[SHARES] != counts * people_counts.PERSON).any():
                counts, min_rows = total[SHARES], min_rows * people_counts.PERSON
            for name, grid_G in zip(numeric, self._grids(step), strict=True):
                counts_G, counts = np.split(counts, [len(grid_G)])
                edges[name] = binning.choose_edges(counts_G, grid_G, self.bins, min_rows)
        return list(edges.values())

    def _check_size(self, rows: int, error: type[ConfigError | RunError]) -> None:
        """Refuse options whose largest sum exceeds the limit of a query. More rows need wider integers."""
        levels = min(self.trees, self.depth) if self.growth == "pipelined" else 1
        nodes = (1 << self.depth) - (1 << self.depth - levels)
        cells = nodes * (sum(self._max_bins()) + len(self.columns)) + (1 << self.depth - 1)
        fields = histograms.sum_fields(cells, rows, is_binary=bool(self.classes))
        quantiles = Integers(len(self._numeric()) * binning.MAX_FINE_BUCKETS).size
        length = HEAD + PREFIX.size + max(sum(field.size for field in fields.values()), quantiles)
        if length > MAX_LENGTH:
            options = "" if quantiles >= MAX_LENGTH else "lower task.depth or task.bins_per_sum, or "
            raise error(
                f"a sum of the boosted trees can have {length:,} numbers, and the limit is {MAX_LENGTH:,}",
                hint=f"{options}use fewer columns",
            )

    def _check_rows(self, rows: int, min_leaf: int) -> None:
        if rows > MAX_ROWS:
            raise RunError(
                f"the sites have {counted(rows, 'row')}, and gbdt supports {MAX_ROWS:,}", hint="use fewer sites"
            )
        if rows < 2 * min_leaf:
            raise RunError(
                f"the sites have fewer than {counted(2 * min_leaf, 'row')}, too few for two leaves of {min_leaf:,}",
                hint="add sites" + ", or lower task.min_leaf" * (min_leaf == self.min_leaf),
            )

    def _log_odds(self, first: Total, min_cell: int) -> float:
        events = int(first["target"][0])
        fewest, rarer = min((first.rows - events, 0), (events, 1))
        if not fewest:
            raise RunError(
                f"column {self.target} has the class {self.classes[1 - rarer]} in every row at every site",
                hint="check task.classes and task.value_map, or add sites that have both classes",
            )
        if fewest < min_cell:
            raise RunError(
                f"fewer than {counted(min_cell, 'row')} have the class {self.classes[rarer]} in column {self.target}",
                hint="add sites",
            )
        return math.log(events / (first.rows - events))

    def _target_scale(self, first: Total) -> tuple[float, float]:
        """Return the target's mean, and a power of two above its standard deviation.

        Both are rounded, because their last digits depend on the division of the rows.
        """
        _, mean, deviation = first["target"][:, 0].tolist()
        if not deviation:
            raise RunError(f"column {self.target} has the same value in every row", hint="check task.target")
        if not 1e-300 < deviation < 1e300:
            raise RunError(
                f"the standard deviation of column {self.target} is outside 1e-300 to 1e300", hint="change its unit"
            )
        # The factor keeps usual deviations, such as exactly 1, away from the point where the exponent changes.
        scale = math.ldexp(1, math.frexp(1.0123 * deviation)[1])
        return mean - math.remainder(mean, scale * histograms.UNIT), scale

    def _estimates(self, booster: Booster, first: Total) -> Estimates:
        forest = booster.forest
        splits_C = np.bincount(forest.column[forest.column != NO_SPLIT], minlength=len(self.columns))
        shares_C = booster.gain_C / booster.gain_C.sum()
        importance = [
            {"column": self.columns[index], "gain_share": float(shares_C[index]), "splits": int(splits_C[index])}
            for index in np.argsort(-shares_C, kind="stable").tolist()
        ]
        summary: dict[str, float] = {"trees": self.trees, "depth": self.depth}
        if self.classes:
            events = int(first["target"][0])
            summary |= {"events": events, "training_log_loss": booster.loss, "null_log_loss": booster.null_loss}
        else:
            losses = {"training_rmse": booster.loss, "null_rmse": booster.null_loss}
            summary |= {name: forest.scale * math.sqrt(2 * loss) for name, loss in losses.items()}
        notes = ["A column's gain share is its part of the reduction in training loss, not the size of an effect."]
        if booster.min_leaf > self.min_leaf:
            rows = counted(booster.min_leaf, "row")
            notes.append(f"Leaves have at least {rows}, because analysis.min_cell exceeds task.min_leaf.")
        if constant := [name for name, edges in zip(self.columns, booster.edges, strict=True) if len(edges) == 1]:
            notes.append(f"These columns are empty, constant or nearly constant: {', '.join(constant)}.")
        return Estimates(
            title=f"Gradient-boosted trees for {self.target}",
            tables={"importance": importance},
            summary=summary,
            notes=notes,
            model=forest.to_arrays(),
        )
