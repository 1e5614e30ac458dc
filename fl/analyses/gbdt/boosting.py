"""Grows the trees at the centre, level by level.

With pipelined growth, every sum starts a tree and advances each unfinished tree by one level, so that T trees of depth
D take T + D - 1 sums instead of T * D. A tree's upper splits are then chosen on gradients that lack up to D - 1 earlier
trees. Its leaf values are not stale, however: each sum finishes one tree, and all leaves of that tree, including those
that stopped early, get their values from that sum. Every tree is therefore a damped Newton step from the current model,
as in sequential boosting.

Each sum merges a numeric column's bins into fewer, at evenly spaced edges with a random offset. Trees that grow at the
same time would otherwise repeat each other's splits. It also regularises the model, as in extremely randomised trees
(Geurts et al. 2006), and makes the sums smaller.

Shape letters: C columns, K cells of a histogram, L leaves, M nodes of the deepest level, O open nodes, S statistics
(gradient, Hessian, count, and the shares of people if they are counted).
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Sequence

import numpy as np

from fl.analyses.gbdt.histograms import UNIT, HistogramRequest
from fl.analyses.gbdt.trees import Bools, Forest
from fl.analyses.steps import Fit
from fl.arrays import F64, I64
from fl.data.people_counts import PERSON
from fl.errors import RunError
from fl.system.text import counted

MAX_LOG_ODDS_STEP = 2.0
"""The largest leaf value of a classifier. Newton's method on the log loss can diverge with steps above 2.17."""

LEAF_UNIT = 2.0**-24
"""Leaf values are multiples of this, so that their float64 sum is exact in any order."""

MIN_GAIN = 1e-6
"""A smaller gain is rounding error."""

NO_CATEGORY = -1.0
"""The threshold that separates only the missing values of a categorical column."""


@dataclasses.dataclass
class _GrowingTree:
    index: int
    is_open_M: Bools
    level: int = 0


@dataclasses.dataclass(kw_only=True)
class Booster:
    """Fills an empty forest. Afterwards ``gain_C`` has each column's total gain, and ``loss`` the mean loss."""

    forest: Forest
    edges: Sequence[F64]
    bins_per_sum: Sequence[int]
    random: np.random.Generator
    rows: int
    is_binary: bool
    is_pipelined: bool
    learning_rate: float
    l2: float
    min_leaf: int
    min_people: int = 0
    gain_C: F64 = dataclasses.field(init=False)
    null_loss: float = dataclasses.field(init=False)
    loss: float = dataclasses.field(init=False)

    def grow(self) -> Fit[None]:
        """Yield the sums that grow all trees.

        Raises:
            RunError: If the first trees have no split, or the loss rises above that of a constant prediction.
        """
        forest, last_level = self.forest, self.forest.depth - 1
        self.gain_C = np.zeros(len(self.edges))
        growing: list[_GrowingTree] = []
        started = 0
        for number in itertools.count():
            if started < len(forest) and (self.is_pipelined or not growing):
                growing.append(_GrowingTree(started, np.arange(1 << last_level) == 0))
                started += 1
            if not growing:
                return
            request = HistogramRequest(
                forest=forest[:started],
                levels=[tree.level for tree in growing],
                is_open=np.stack([tree.is_open_M for tree in growing]),
                edges=list(map(self._sample_edges, self.edges, self.bins_per_sum)),
                rows=self.rows,
            )
            histograms, totals_SM, loss = request.read((yield request.to_step()))
            finder = SplitFinder(
                request.edges, forest.categorical, l2=self.l2, min_leaf=self.min_leaf, min_people=self.min_people
            )
            if number == 0:
                self.null_loss = loss / self.rows
            splits = iter(finder.find(histograms))
            for tree in list(growing):
                found = self._split_level(tree, splits)
                if tree.level == last_level:
                    loss += self._set_leaves(tree, totals_SM, found)
                    growing.remove(tree)
                else:
                    self._descend(tree, found)
            self.loss = max(loss, 0.0) / self.rows
            self._check_progress(started - len(growing))

    def _sample_edges(self, edges: F64, bins: int) -> F64:
        if len(edges) <= bins:
            return edges
        inner = len(edges) - 1
        chosen = (np.arange(bins - 1) * inner + self.random.integers(inner)) // (bins - 1)
        return np.append(edges[chosen], edges[-1])

    def _split_level(self, tree: _GrowingTree, splits: Iterator[Split | None]) -> dict[int, Split]:
        """Enter the splits of a tree's open nodes in the forest, and return them by their position in the level."""
        found = {node: split for node in np.flatnonzero(tree.is_open_M).tolist() if (split := next(splits))}
        for node, split in found.items():
            place = tree.index, (1 << tree.level) - 1 + node
            self.forest.column[place] = split.column
            self.forest.threshold[place] = split.threshold
            self.forest.missing_left[place] = split.missing_left
            self.gain_C[split.column] += split.gain
        return found

    def _descend(self, tree: _GrowingTree, found: dict[int, Split]) -> None:
        tree.is_open_M = np.zeros_like(tree.is_open_M)
        for node, split in found.items():
            tree.is_open_M[2 * node : 2 * node + 2] = [
                side[2] >= 2 * self.min_leaf for side in (split.left, split.right)
            ]
        # A pipelined tree keeps its turn, because two trees that finish together would correct the same errors twice.
        tree.level = tree.level + 1 if self.is_pipelined or tree.is_open_M.any() else self.forest.depth - 1

    def _set_leaves(self, tree: _GrowingTree, totals_SM: I64, found: dict[int, Split]) -> float:
        """Set a tree's leaf values, and return the second-order change of the summed loss."""
        sums_SL = np.zeros((len(totals_SM), 2 * totals_SM.shape[1]), np.int64)
        sums_SL[:, ::2] = totals_SM
        for node, split in found.items():
            sums_SL[:, 2 * node], sums_SL[:, 2 * node + 1] = split.left, split.right
        gradient_L, hessian_L = sums_SL[0] * UNIT, np.maximum(sums_SL[1], 1) * UNIT
        value_L = -self.learning_rate * gradient_L / (hessian_L + self.l2)
        if self.is_binary:
            value_L = np.clip(value_L, -MAX_LOG_ODDS_STEP, MAX_LOG_ODDS_STEP)
        self.forest.leaf[tree.index] = np.rint(value_L / LEAF_UNIT) * LEAF_UNIT
        return float((value_L * (gradient_L + hessian_L * value_L / 2)).sum())

    def _check_progress(self, finished: int) -> None:
        if finished and not self.gain_C.any():
            size = counted(self.min_leaf, "row")
            size += f" and {counted(self.min_people, 'person', 'people')}" if self.min_people else ""
            raise RunError(
                f"no split was found that reduces the loss and leaves {size} on each side",
                hint="lower task.min_leaf; fl data describe RUN.toml shows constant and empty columns",
            )
        # A step on the way may overshoot, but the finished model must not be worse than a constant.
        limit = 1 if finished == len(self.forest) else 10
        if self.loss > limit * self.null_loss + UNIT:
            raise RunError(
                f"boosting diverged: the training loss after tree {finished:,} is above that of a constant prediction",
                hint="lower task.learning_rate, or raise task.l2",
            )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Split:
    """A node's test as in ``Forest``, its gain, and the statistics of the rows on each side, shape ``(S,)``."""

    column: int
    threshold: float
    missing_left: bool
    gain: float
    left: I64
    right: I64


class SplitFinder:
    """Tries each bin as an upper bound, or each category against the rest, with missing values on either side.

    The gain is that of Chen and Guestrin (2016, equation 7).
    """

    def __init__(
        self, edges: Sequence[F64], categorical_C: Bools, *, l2: float, min_leaf: int, min_people: int = 0
    ) -> None:
        self._l2, self._min_leaf, self._min_people = l2, min_leaf, min_people
        widths_C = np.array([len(part) + 1 for part in edges])
        self._column_K = np.repeat(np.arange(len(edges)), widths_C)
        self._missing_K = (np.cumsum(widths_C) - 1)[self._column_K]
        self._first_K = self._missing_K + 1 - widths_C[self._column_K]
        self._is_category_K = categorical_C[self._column_K]
        self._is_missing_K = self._missing_K == np.arange(widths_C.sum())
        index_K = np.where(self._is_missing_K, NO_CATEGORY, np.arange(widths_C.sum()) - self._first_K)
        edge_K = np.concatenate([np.append(part, part[-1]) for part in edges])
        self._threshold_K = np.where(self._is_category_K, index_K, edge_K)

    def find(self, histograms_SOK: I64) -> list[Split | None]:
        """Return each node's best split, or ``None`` if no split has a gain and enough rows on both sides."""
        known_SOK = np.where(self._is_missing_K, 0, histograms_SOK)
        missing_SOK = histograms_SOK[:, :, self._missing_K]
        total_SO1 = histograms_SOK[:, :, : self._missing_K[0] + 1].sum(axis=2, keepdims=True)
        # The running sum may wrap around, which the difference undoes.
        running_SOK = np.cumsum(known_SOK, axis=2)
        below_SOK = running_SOK - (running_SOK - known_SOK)[:, :, self._first_K]
        chosen_SOK = np.where(self._is_category_K, known_SOK, below_SOK)
        # The model names no category for a few rows, not even together with missing values.
        is_rare_OK = self._is_category_K & ~self._is_missing_K & ~self._is_large(known_SOK)
        right_OK, left_OK = (
            np.where(is_rare_OK, -np.inf, self._gain(left, total_SO1 - left))
            for left in (chosen_SOK, chosen_SOK + missing_SOK)
        )
        gain_OK = np.maximum(right_OK, left_OK) - self._score(total_SO1)
        splits: list[Split | None] = []
        for node, cell in enumerate(gain_OK.argmax(axis=1).tolist()):
            if not gain_OK[node, cell] > MIN_GAIN:
                splits.append(None)
                continue
            missing_S, missing_left = missing_SOK[:, node, cell], left_OK[node, cell] > right_OK[node, cell]
            left_S = chosen_SOK[:, node, cell] + missing_left * missing_S
            right_S = total_SO1[:, node, 0] - left_S
            splits.append(
                Split(
                    column=int(self._column_K[cell]),
                    threshold=float(self._threshold_K[cell]),
                    # Without missing values to learn from, they follow the majority.
                    missing_left=bool(missing_left if missing_S[2] else left_S[2] > right_S[2]),
                    gain=float(gain_OK[node, cell]),
                    left=left_S,
                    right=right_S,
                )
            )
        return splits

    def _is_large(self, sums_SOK: I64) -> Bools:
        is_large_OK: Bools = sums_SOK[2] >= self._min_leaf
        if self._min_people:
            is_large_OK &= sums_SOK[3] >= self._min_people * PERSON
        return is_large_OK

    def _gain(self, left_SOK: I64, right_SOK: I64) -> F64:
        is_allowed_OK = self._is_large(left_SOK) & self._is_large(right_SOK)
        return np.where(is_allowed_OK, self._score(left_SOK) + self._score(right_SOK), -np.inf)

    def _score(self, sums_SOK: I64) -> F64:
        score_OK: F64 = np.square(sums_SOK[0] * UNIT) / (np.maximum(sums_SOK[1], 1) * UNIT + self._l2)
        return score_OK
