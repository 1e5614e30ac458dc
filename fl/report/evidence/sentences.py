"""An owner's answer in one sentence."""

from __future__ import annotations

from collections.abc import Mapping

from fl.metrics import direction_of
from fl.metrics.estimates import LocalComparison
from fl.report.evidence import tables


def verdict(name: str, comparison: LocalComparison, directions: Mapping[str, str]) -> str:
    """Answer a site's question for one metric."""
    difference = comparison.difference
    label = "AUROC" if name == "auroc" else name.replace("_", " ")
    if difference.value is None or difference.lower is None or difference.upper is None:
        return f"The comparison by {label} is unavailable, because {difference.cause}."
    numbers = (
        f"the {label} is {tables.number(comparison.federated)} against {tables.number(comparison.local)}, "
        f"and the difference lies between {tables.number(difference.lower, like=difference)} and "
        f"{tables.number(difference.upper, like=difference)} with 95 % confidence"
    )
    if difference.lower <= 0 <= difference.upper:
        return f"This site's data does not show whether the federated model is better than the site's own: {numbers}."
    if not (direction := direction_of(name, directions)):
        side = "higher" if difference.value > 0 else "lower"
        return f"The federated model has a {side} {label} than this site's own: {numbers}."
    is_better = (difference.value > 0) == (direction == "higher")
    return f"The federated model is {'better' if is_better else 'worse'} than this site's own: {numbers}."
