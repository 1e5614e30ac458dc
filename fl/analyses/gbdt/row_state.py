"""What a site keeps about its rows between the sums of a fit: their bins, their scores and their nodes.

Each request has the whole forest, and the state is used only as far as it agrees with that forest. An answer therefore
depends on the request and the rows alone, and a new process, as after a resume, gives the same one.

Shape letters: N rows, C columns, E edges, B bins of a column, M nodes of a level.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.gbdt.trees import NO_SPLIT, Forest
from fl.arrays import F64, I64

MAX_KNOWN_EDGES = 4096
"""With more edges, a column starts again from the edges that are needed, so that requests cannot fill the memory."""

Nodes = npt.NDArray[np.uint16]
"""Each row's position in one level of a tree."""


class BinnedColumns:
    """Each value's bin among all edges that have been used so far.

    A request has only a sample of a column's edges. The bin is the number of edges below the value, so new edges add to
    it, and no value is compared with an edge twice. The last edge is infinity, and only missing values lie above it.
    """

    def __init__(self, columns: Sequence[F64]) -> None:
        self._columns = columns
        self._edges = [np.array([np.inf]) for _ in columns]
        self._bin_CN: npt.NDArray[Any] = np.array([np.isnan(values_N) for values_N in columns], np.uint16)

    def cells(self, column: int, edges_E: F64, *, stride: int) -> I64:
        """Return ``stride * np.searchsorted(edges_E, values)``, in which a missing value sorts last."""
        cell_B = stride * np.searchsorted(edges_E, self._upper_edges(column, edges_E))
        cell_N: I64 = cell_B.take(self._bin_CN[column], mode="clip")
        return cell_N

    def descend(self, forest: Forest, tree: int, level: int, node_N: Nodes) -> Nodes:
        """Move the rows from a level of a tree to the next one, by the rules of ``Forest``."""
        nodes = tree, slice((1 << level) - 1, (2 << level) - 1)
        column_M, threshold_M = forest.column[nodes], forest.threshold[nodes]
        uppers = {}
        for column in set(column_M.tolist()) - {NO_SPLIT}:
            edges_E = threshold_M[column_M == column]
            if forest.categorical[column]:  # a bin for only the category itself
                edges_E = np.concatenate([edges_E, np.nextafter(edges_E, -np.inf)])
            uppers[column] = self._upper_edges(column, edges_E)
        bins = max(map(len, uppers.values()), default=1)
        upper_MB = np.full((len(column_M), bins), np.nan)
        for column, upper_B in uppers.items():
            upper_MB[column_M == column, : len(upper_B)] = upper_B
        threshold_M1, is_category_M1 = threshold_M[:, None], forest.categorical[column_M, None]
        is_right_MB = np.where(is_category_M1, upper_MB != threshold_M1, upper_MB > threshold_M1)
        is_right_MB = np.where(np.isnan(upper_MB), ~forest.missing_left[nodes][:, None], is_right_MB)
        is_right_MB[column_M == NO_SPLIT] = False
        if not uppers:
            return 2 * node_N
        # A node without a split reads a column that has one, so that its bins are within the table.
        start_M = np.where(column_M == NO_SPLIT, min(uppers), column_M) * len(node_N)
        index_N = node_N.astype(np.int64)
        place_N = start_M.take(index_N, mode="clip")
        place_N += np.arange(len(node_N))
        index_N *= bins
        index_N += self._bin_CN.take(place_N, mode="clip")
        child_N: Nodes = 2 * node_N + is_right_MB.take(index_N, mode="clip")
        return child_N

    def _upper_edges(self, column: int, edges_E: F64) -> F64:
        """Divide a column's bins at these edges. Return the upper edge of each bin, and NaN for the missing values."""
        known = self._edges[column]
        new = edges_E[known[np.searchsorted(known, edges_E)] != edges_E]
        if len(new):
            values_N = self._columns[column]
            if len(known) > MAX_KNOWN_EDGES:
                known, new, bin_N = known[-1:], edges_E, np.isnan(values_N)
            else:
                bin_N = self._bin_CN[column]
            new = np.unique(new)
            known = np.sort(np.concatenate([known, new]))
            if len(known) > np.iinfo(self._bin_CN.dtype).max:
                self._bin_CN = self._bin_CN.astype(np.uint32)
            self._bin_CN[column], self._edges[column] = bin_N + np.searchsorted(new, values_N), known
        return np.append(known, np.nan)


@dataclasses.dataclass(frozen=True, slots=True)
class _Position:
    """The rows' nodes in a level of a tree, and the splits that led there."""

    level: int
    splits: bytes
    node_N: Nodes


class RowState:
    """The bins of a site's rows, their score from the finished trees, and their nodes in the growing ones."""

    def __init__(self, columns: Sequence[F64]) -> None:
        self.bins = BinnedColumns(columns)
        self._columns = columns
        self._scored_trees = 0
        self._scored_content = b""
        self._score_N = np.zeros(len(columns[0]))
        self._positions: dict[int, _Position] = {}

    def advance(self, forest: Forest, levels: Sequence[int]) -> tuple[F64, list[Nodes]]:
        """Return each row's sum of leaf values, and its nodes in the last trees, which have reached these levels."""
        finished = len(forest) - len(levels)
        score_N = self._score(forest, finished)
        self._positions = {tree: self._position(forest, tree, level) for tree, level in enumerate(levels, finished)}
        return score_N, [position.node_N for position in self._positions.values()]

    def _score(self, forest: Forest, finished: int) -> F64:
        """Leaf values add up without rounding, so that both ways to a score give the same bits."""
        known = self._scored_trees
        if not finished:
            score_N = np.zeros(len(self._score_N))
        elif finished - known not in (0, 1) or _content(forest[:known]) != self._scored_content:
            score_N = forest[:finished].apply(np.stack(self._columns, axis=1))[0]
        elif finished > known:
            leaf_N = self._position(forest, known, forest.depth).node_N
            score_N = self._score_N + forest.leaf[known].take(leaf_N)
        else:
            return self._score_N
        self._scored_trees, self._scored_content, self._score_N = finished, _content(forest[:finished]), score_N
        return score_N

    def _position(self, forest: Forest, tree: int, level: int) -> _Position:
        start = self._positions.get(tree)
        if not start or start.level > level or start.splits != _splits(forest, tree, start.level):
            start = _Position(0, b"", np.zeros(len(self._score_N), np.uint16))
        node_N = start.node_N
        for upper_level in range(start.level, level):
            node_N = self.bins.descend(forest, tree, upper_level, node_N)
        return _Position(level, _splits(forest, tree, level), node_N)


def _splits(forest: Forest, trees: int | slice, level: int) -> bytes:
    """Return everything that decides a row's node in a level of some trees."""
    above = trees, slice((1 << level) - 1)
    parts = forest.categorical, forest.column[above], forest.threshold[above], forest.missing_left[above]
    return b"".join(part.tobytes() for part in parts)


def _content(forest: Forest) -> bytes:
    return _splits(forest, slice(None), forest.depth) + forest.leaf.tobytes()
