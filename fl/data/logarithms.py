"""Warns where the rounding error of a logarithm decides a row's level.

``log10(x)`` is ``log(x) / log(10)`` in every release, so ``log10(1000)`` is just below 3, and an ONNX runtime may round
differently. R's is exact. Changing that would alter stored models and approved rows, and sites of different releases
would disagree. Only the text is read here, so a warning discloses nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from fl.data import data_warnings
from fl.data.grammar import COMPARISONS, Node


def warn(trees: Iterable[Node]) -> None:
    for warning in warnings(trees):
        data_warnings.warn(warning, public=warning)


def warnings(trees: Iterable[Node]) -> Iterator[str]:
    """Describe each logarithm to base 10 or 2 that is compared, cut or rounded."""
    for node in (node for tree in trees for node in tree.walk()):
        is_step = node.op in (*COMPARISONS, "%in%") or node.function in ("floor", "cut", "factor")
        if is_step and not _is_safe_comparison(node):
            for logarithm in filter(_is_exact_in_r, node.walk()):
                yield (
                    f"{logarithm} is compared or rounded, but unlike in R it can miss a whole number: log10(1000) is "
                    "just below 3, and an export may differ; compare or cut the value itself, as in x >= 1000"
                )


def _is_exact_in_r(node: Node) -> bool:
    if node.function != "log":
        return node.function in ("log10", "log2")
    base = node.bind("x", "base").get("base")
    return base is not None and base.value in (2, 10)


def _is_safe_comparison(node: Node) -> bool:
    """Whether a logarithm is compared with 0, which is always exact, or with a fraction."""
    if node.op not in COMPARISONS or not _is_exact_in_r(node.args[0]) or node.args[1].op != "number":
        return False
    limit = float(node.args[1].value)
    return limit == 0 or not limit.is_integer()
