"""Builds the ONNX graphs of linear models and boosted trees. They compute in float64, as ``Analysis.predict`` does.

Each function takes and returns the names of values in a ``Graph``.

Shape letters: N rows, C columns, T terms or trees, I internal nodes and L leaves of a tree, F features.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
from onnx import TensorProto, helper, numpy_helper

from fl.analyses.gbdt.trees import NO_SPLIT, Forest
from fl.analyses.regression.linear import NUMERIC, LinearModel
from fl.arrays import F64
from fl.tasks.export.export_file import OPSET

INPUT = "columns"
"""The graph's input before it is split into columns: float64, shape ``(N, C)``."""

_ML_DOMAIN, _ML_OPSET, _IR_VERSION = "ai.onnx.ml", 5, 10
"""The first versions with ``TreeEnsemble``, which unlike its predecessors has a float64 output."""


class Graph:
    """Collects the nodes and constants of a graph."""

    def __init__(self) -> None:
        self._nodes: list[onnx.NodeProto] = []
        self._constants: list[TensorProto] = []

    def add(self, operator: str, *inputs: str | npt.ArrayLike, **attributes: Any) -> str:
        """Add a node, and return its output. An input that is not the name of a value becomes a constant."""
        names = [given if isinstance(given, str) else self._constant(given) for given in inputs]
        output = f"node{len(self._nodes)}"
        self._nodes.append(helper.make_node(operator, names, [output], **attributes))
        return output

    def finish(self, scores_N1: str, columns: int, *, is_classifier: bool) -> onnx.ModelProto:
        """Return the model. Its output is the scores ``(N,)``, or for log-odds the probabilities ``(N, 2)``."""
        if is_classifier:
            logits_N2 = self.add("Mul", scores_N1, [0.0, 1.0])
            name = self.add("Cast", self.add("Softmax", logits_N2, axis=1), to=TensorProto.FLOAT)
            output = helper.make_tensor_value_info(name, TensorProto.FLOAT, ["batch", 2])
        else:
            output = helper.make_tensor_value_info(self.add("Squeeze", scores_N1, [1]), TensorProto.DOUBLE, ["batch"])
        given = helper.make_tensor_value_info(INPUT, TensorProto.DOUBLE, ["batch", columns])
        graph = helper.make_graph(self._nodes, "model", [given], [output], self._constants)
        has_trees = any(node.domain == _ML_DOMAIN for node in self._nodes)
        opsets = [helper.make_opsetid("", OPSET), *[helper.make_opsetid(_ML_DOMAIN, _ML_OPSET)] * has_trees]
        return helper.make_model(graph, opset_imports=opsets, ir_version=_IR_VERSION)

    def _constant(self, values: npt.ArrayLike) -> str:
        self._constants.append(numpy_helper.from_array(np.asarray(values), f"constant{len(self._constants)}"))
        return self._constants[-1].name


def linear_predictor(graph: Graph, model: LinearModel, *, columns_NC: str = INPUT) -> str:
    """Return ``LinearModel.margin``, shape ``(N, 1)``."""
    # A first term with the slope 0 keeps the tensors from being empty.
    columns_T, levels_T = np.append(0, model.columns_T), np.append(NUMERIC, model.levels_T)
    values_NT = graph.add("Gather", columns_NC, columns_T, axis=1)
    indicators_NT = graph.add("Cast", graph.add("Equal", values_NT, levels_T.astype(np.float64)), to=TensorProto.DOUBLE)
    terms_NT = graph.add("Where", levels_T == NUMERIC, values_NT, indicators_NT)
    centred_NT = graph.add("Sub", terms_NT, np.append(0.0, model.centres_T))
    return graph.add("Add", graph.add("MatMul", centred_NT, np.append(0.0, model.slopes_T)[:, None]), model.intercept)


def nan_unless_between(
    graph: Graph, scores_N1: str, bounds: Sequence[tuple[float, float]], *, optional: Sequence[bool] = ()
) -> str:
    """Return NaN for each row that has a missing value, or one that is not strictly between its column's bounds.

    A column that is marked as ``optional`` may be missing. Prediction refuses invalid rows earlier, so this protects
    programs that run the graph in another runtime.
    """
    lower_C, upper_C = np.array(bounds, np.float64).T
    is_valid_NC = graph.add("And", graph.add("Greater", INPUT, lower_C), graph.add("Less", INPUT, upper_C))
    if any(optional):
        is_valid_NC = graph.add("Or", is_valid_NC, graph.add("And", graph.add("IsNaN", INPUT), optional))
    return graph.add("Add", scores_N1, graph.add("ReduceSum", graph.add("Where", is_valid_NC, 0.0, np.nan), [1]))


def tree_ensemble(graph: Graph, forest: Forest) -> str:
    """Return ``Forest.predict``, shape ``(N, 1)``."""
    is_node_TI, child_TI2 = _prune(forest)
    column_TI = np.maximum(forest.column, 0)
    is_category_TI, is_split_TI = forest.categorical[column_TI], forest.column != NO_SPLIT
    # A category is tested as abs(index - level) <= 0.5, so that all nodes have one mode.
    keys = np.stack([column_TI, np.where(is_category_TI, forest.threshold, 0)], axis=2)[is_node_TI]
    keys_F2, features = np.unique(keys, axis=0, return_inverse=True)
    column_F = keys_F2[:, 0].astype(np.int64)
    features_NF = graph.add("Gather", INPUT, column_F, axis=1)
    if (is_category_F := forest.categorical[column_F]).any():
        distances_NF = graph.add("Abs", graph.add("Sub", features_NF, keys_F2[:, 1]))
        features_NF = graph.add("Where", is_category_F, distances_NF, features_NF)
    threshold_TI: F64 = np.where(is_split_TI, np.where(is_category_TI, 0.5, forest.threshold), np.inf)

    # The operator numbers its nodes and its leaves separately, over all trees.
    internal = is_node_TI.shape[1]
    trees, children = np.nonzero(is_node_TI)[0][:, None], child_TI2[is_node_TI]
    is_leaf = children >= internal
    node_ids_TI = np.cumsum(is_node_TI).reshape(is_node_TI.shape) - 1
    ids = node_ids_TI[trees, np.minimum(children, internal - 1)]
    ids[is_leaf] = np.arange(is_leaf.sum())
    weights = forest.leaf[trees, np.maximum(children - internal, 0)][is_leaf]
    sums_N1 = graph.add(
        "TreeEnsemble",
        features_NF,
        domain=_ML_DOMAIN,
        n_targets=1,
        tree_roots=node_ids_TI[:, 0].tolist(),
        nodes_modes=numpy_helper.from_array(np.zeros(len(ids), np.uint8)),  # BRANCH_LEQ
        nodes_featureids=features.ravel().tolist(),
        nodes_splits=numpy_helper.from_array(threshold_TI[is_node_TI]),
        nodes_missing_value_tracks_true=(forest.missing_left | ~is_split_TI)[is_node_TI].astype(int).tolist(),
        nodes_truenodeids=ids[:, 0].tolist(),
        nodes_trueleafs=is_leaf[:, 0].astype(int).tolist(),
        nodes_falsenodeids=ids[:, 1].tolist(),
        nodes_falseleafs=is_leaf[:, 1].astype(int).tolist(),
        leaf_targetids=[0] * len(weights),
        leaf_weights=numpy_helper.from_array(weights.astype(np.float64)),
    )
    return graph.add("Add", graph.add("Mul", sums_N1, forest.scale), forest.base)


def _prune(forest: Forest) -> tuple[npt.NDArray[np.bool_], npt.NDArray[np.int64]]:
    """Return which nodes are roots or reachable splits, and each node's next split or leaf to its left and right."""
    trees, internal = forest.column.shape
    is_node_TI = forest.column != NO_SPLIT
    is_node_TI[:, 0] = True
    levels = [np.arange((1 << level) - 1, (2 << level) - 1) for level in range(forest.depth)]
    is_reached = np.ones((trees, 2 * internal + 1), np.bool_)
    for nodes in levels:
        is_reached[:, 2 * nodes + 1] = is_reached[:, nodes]
        is_reached[:, 2 * nodes + 2] = is_reached[:, nodes] & is_node_TI[:, nodes]
    following = np.tile(np.arange(2 * internal + 1), (trees, 1))
    for nodes in reversed(levels):
        following[:, nodes] = np.where(is_node_TI[:, nodes], nodes, following[:, 2 * nodes + 1])
    return is_node_TI & is_reached[:, :internal], following[:, 1:].reshape(trees, internal, 2)
