"""The sum that grows trees: its request, its layout, and a site's gradient histograms.

Each row's gradient, Hessian and loss are rounded to integers before they are added. The totals, and therefore the
model, are then the same for every division of the rows among sites.

A histogram has one cell for each bin of each column, and after a column's bins one cell for its missing values.

Shape letters: N rows, C columns, T trees that are growing, K cells of a histogram, M nodes of the deepest level,
S statistics (gradient, Hessian, count, and the shares of people if they are counted), G groups of trees,
J combinations of the nodes of a group.
"""

from __future__ import annotations

import dataclasses
import math
import string
from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Integers, pack_float64
from fl.analyses.controlled_cells import SHARES
from fl.analyses.gbdt.binning import LAST_EDGE
from fl.analyses.gbdt.row_state import BinnedColumns, Nodes, RowState
from fl.analyses.gbdt.trees import Bools, Forest, invalid_tensor, read_float64, read_integers
from fl.analyses.steps import Step, Total
from fl.arrays import F64, I64
from fl.errors import TaskError

STEP = "histograms"
FRACTION_BITS = 20
UNIT = 2.0**-FRACTION_BITS
MAX_ROWS = (1 << 28) - 1
"""With more rows, a sum of gradients does not fit ``Integers``."""

_MAX_JOINT_BITS = 8
"""A group of trees has up to 256 combinations of nodes, so that a column's histograms stay in the CPU cache."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HistogramRequest:
    """Asks for the histograms of the open nodes of the trees that are growing.

    Attributes:
        forest: The finished trees, followed by the growing ones, whose leaf values are still 0.
        levels: The level that each growing tree has reached; 0 is the root.
        is_open: Which nodes of that level may be split, shape ``(T, M)``.
        edges: The inclusive upper edges of each column's bins.
        rows: The number of rows at all sites, which determines the width of the integers.
    """

    forest: Forest
    levels: Sequence[int]
    is_open: Bools
    edges: Sequence[F64]
    rows: int

    def to_step(self) -> Step:
        """Encode the request."""
        arguments = {"levels": list(self.levels), "bins": [len(edges) for edges in self.edges], "rows": self.rows}
        arrays = {"open": self.is_open.astype(np.float32), "edges": pack_float64(np.concatenate(self.edges))}
        return Step(STEP, arguments, self.forest.to_arrays() | arrays)

    @classmethod
    def from_step(cls, step: Step, *, trees: int, depth: int, max_bins: Sequence[int]) -> HistogramRequest:
        """Decode a request, and check it against the run's options, which the site's owner has approved.

        Raises:
            TaskError: If it is malformed, or exceeds the options.
        """
        forest = Forest.from_arrays(step.arrays or {})
        if len(forest) > trees or forest.depth != depth or len(forest.categorical) != len(max_bins):
            raise TaskError("the received trees do not match task.trees, task.depth and task.columns", public=True)
        levels, bins, rows = (step.arguments.get(name) for name in ("levels", "bins", "rows"))
        if not (
            isinstance(levels, list)
            and 1 <= len(levels) <= min(depth, len(forest))
            and all(_is_within(level, 0, depth - 1) for level in levels)
            and isinstance(bins, list)
            and len(bins) == len(max_bins)
            and all(_is_within(count, 1, limit) for count, limit in zip(bins, max_bins, strict=True))
            and isinstance(rows, int)
            and _is_within(rows, 1, MAX_ROWS)
        ):
            raise TaskError(f"the arguments of the sum {STEP} are invalid", public=True)
        is_open = read_integers(step.arrays, "open", (len(levels), 1 << depth - 1), 0, 1).astype(np.bool_)
        edges = np.split(read_float64(step.arrays, "edges", (sum(bins),)), np.cumsum(bins[:-1], dtype=np.int64))
        if not all(part[-1] == LAST_EDGE and (part[:-1] < part[1:]).all() for part in edges):
            raise invalid_tensor("edges")
        return cls(forest=forest, levels=levels, is_open=is_open, edges=edges, rows=rows)

    @property
    def cells(self) -> int:
        """K."""
        return sum(len(edges) + 1 for edges in self.edges)

    def fields(self, *, is_binary: bool) -> dict[str, Field]:
        """Return the fields: the open nodes' histograms, then the totals of all nodes of the oldest growing tree."""
        return sum_fields(self.size(), self.rows, is_binary=is_binary)

    def size(self) -> int:
        return int(self.is_open.sum() * self.cells + self.is_open.shape[1])

    def answer(self, state: RowState, target_N: F64, *, is_binary: bool) -> dict[str, npt.ArrayLike]:
        """Compute a site's part of ``fields``."""
        forest = self.forest
        score_N, nodes = state.advance(forest, self.levels)
        if is_binary:
            loss_N, weights = _log_loss(forest.base + score_N, target_N)
        else:
            loss_N, weights = _squared_error(score_N, (target_N - forest.base) / forest.scale)
        sums = self._add_up(state.bins, nodes, [*weights.values(), None])
        return dict(zip([*weights, "counts"], sums, strict=True)) | {"loss": np.rint(loss_N / UNIT).sum()}

    def shares(self, state: RowState, shares_N: I64) -> F64:
        """Compute a site's shares of people, in the layout of the other fields."""
        nodes = state.advance(self.forest, self.levels)[1]
        return self._add_up(state.bins, nodes, [shares_N.astype(np.float64)])[0]

    def _add_up(self, bins: BinnedColumns, nodes: Sequence[Nodes], weights: Sequence[F64 | None]) -> list[F64]:
        """Return the sums of each weight, or for ``None`` the rows, in the layout of ``fields``.

        Several trees share a pass over the rows: it fills a histogram for each combination of their nodes, whose
        margins are the histograms of each tree. The weights are integers, which float64 adds exactly in any order.
        """
        rows_per_cell = len(nodes[0]) * len(self.edges) // self.cells
        groups = _group_trees(self.levels, min(_MAX_JOINT_BITS, (rows_per_cell // 8).bit_length()))
        shapes = [[1 << self.levels[tree] for tree in group] for group in groups]
        stride = max(map(math.prod, shapes))
        joint_nodes = [
            np.ravel_multi_index([nodes[tree] for tree in group], shape)
            for group, shape in zip(groups, shapes, strict=True)
        ]
        joint_GSKJ = np.empty((len(groups), len(weights), self.cells, stride))
        index_N, start = np.empty(len(nodes[0]), np.int64), 0
        for column, edges in enumerate(self.edges):
            cell_N, width = bins.cells(column, edges, stride=stride), len(edges) + 1
            for joint_N, joint_SKJ in zip(joint_nodes, joint_GSKJ, strict=True):
                np.add(cell_N, joint_N, out=index_N)
                for weight_N, joint_KJ in zip(weights, joint_SKJ, strict=True):
                    joint_KJ[start : start + width] = np.bincount(index_N, weight_N, width * stride).reshape(width, -1)
            start += width

        margins = {}
        for group, shape, joint_SKJ in zip(groups, shapes, joint_GSKJ, strict=True):
            by_tree = joint_SKJ[..., : math.prod(shape)].reshape(len(weights), self.cells, *shape)
            axes = string.ascii_lowercase[: len(group)]
            for axis, tree in zip(axes, group, strict=True):
                margins[tree] = np.einsum(f"SK{axes}->S{axis}K", by_tree)
        parts = []
        for tree, is_open_M in enumerate(self.is_open):
            sums_SMK = np.zeros((len(weights), len(is_open_M), self.cells))
            sums_SMK[:, : 1 << self.levels[tree]] = margins[tree]
            parts.append(sums_SMK[:, is_open_M].reshape(len(weights), -1))
        totals_SM = np.zeros((len(weights), self.is_open.shape[1]))
        totals_SM[:, : 1 << self.levels[0]] = margins[0][..., : len(self.edges[0]) + 1].sum(axis=2)
        return list(np.concatenate([*parts, totals_SM], axis=1))

    def read(self, total: Total) -> tuple[I64, I64, float]:
        """Return the histograms ``(S, open nodes, K)``, the oldest tree's totals ``(S, M)`` and the summed loss."""
        gradients, counts = total["gradients"], total["counts"]
        shares = [total[SHARES]] if SHARES in total.values else []
        sums = np.stack([gradients, total.values.get("hessians", counts << FRACTION_BITS), counts, *shares])
        nodes = self.is_open.shape[1]
        return sums[:, :-nodes].reshape(len(sums), -1, self.cells), sums[:, -nodes:], float(total["loss"][0]) * UNIT


def sum_fields(cells: int, rows: int, *, is_binary: bool) -> dict[str, Field]:
    """Return the narrowest fields for sums over a number of rows. The Hessian of the squared error is the count."""
    bits = rows.bit_length()
    # The mean absolute residual is at most the root mean square, which starts below 1 and falls.
    fields: dict[str, Field] = {"gradients": Integers(cells, bits + FRACTION_BITS + (0 if is_binary else 1))}
    if is_binary:
        fields["hessians"] = Integers(cells, bits + FRACTION_BITS - 2)
    return fields | {"counts": Integers(cells, bits), "loss": Integers(1, 50)}


def _group_trees(levels: Sequence[int], max_bits: int) -> list[list[int]]:
    """Divide the trees into few groups whose levels add up to at most ``max_bits``, or to the deepest level."""
    max_bits = max(max_bits, *levels)
    groups: list[list[int]] = []
    for tree in sorted(range(len(levels)), key=lambda tree: -levels[tree]):
        for group in groups:
            if sum(levels[member] for member in group) + levels[tree] <= max_bits:
                group.append(tree)
                break
        else:
            groups.append([tree])
    return groups


def _log_loss(margin_N: F64, target_N: F64) -> tuple[F64, Mapping[str, F64]]:
    odds_N = np.exp(-np.abs(margin_N))
    probability_N = np.where(margin_N < 0, odds_N, 1) / (1 + odds_N)
    loss_N = np.log1p(odds_N) + np.maximum(margin_N, 0) - target_N * margin_N
    hessians_N = np.maximum(np.rint(probability_N * (1 - probability_N) / UNIT), 1)
    return loss_N, {"gradients": np.rint((probability_N - target_N) / UNIT), "hessians": hessians_N}


def _squared_error(prediction_N: F64, target_N: F64) -> tuple[F64, Mapping[str, F64]]:
    error_N = prediction_N - target_N
    return np.square(error_N) / 2, {"gradients": np.rint(error_N / UNIT)}


def _is_within(value: object, low: int, high: int) -> bool:
    return type(value) is int and low <= value <= high
