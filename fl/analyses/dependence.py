"""Decides whether an analysis may treat its rows as independent, from counts in its first sum.

A cluster is a value of ``task.group`` at one site, or else of the owner's ``id_column``. Without either, it is a row.

Shape letters: N rows, K values of a row, C clusters.
"""

from __future__ import annotations

import dataclasses
from typing import NoReturn

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Integers
from fl.analyses.rows import Rows
from fl.analyses.steps import FitOptions, Step, Total
from fl.arrays import F64, I64
from fl.data import people_counts
from fl.errors import RunError

KEY = "dependence"
"""The argument that asks for the counts, and their field: the clusters, and the sites with a fractional weight."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Dependence:
    """Why a model's own standard errors do not apply. It is false if they do.

    Attributes:
        is_checked: Whether the sites were asked.
        clusters: The number of clusters, if one of them has several rows.
        unit: What a cluster is, for messages.
        cause: The finding, for messages.
    """

    is_checked: bool = True
    clusters: int | None = None
    unit: str = ""
    cause: str = ""

    def __bool__(self) -> bool:
        return bool(self.cause)

    def refuse(self, key: str) -> NoReturn:
        """Fail a fit whose option ``key`` has no robust form."""
        raise RunError(
            f"{self.cause}, but task.{key} has no robust standard errors",
            hint=f"leave task.{key} out, or set task.robust = false to accept intervals that may be too narrow",
            key="task.robust",
        )


def arguments(robust: bool | None, options: FitOptions) -> dict[str, bool]:
    """Return the arguments with which the first step asks for the counts."""
    return {KEY: True} if robust is not False and options._checks_dependence else {}


def fields(step: Step) -> dict[str, Field]:
    """Return the field of the counts, if the step asks for them."""
    return {KEY: Integers(2)} if step.arguments.get(KEY) else {}


def answer(step: Step, rows: Rows, weights: str | None = None) -> dict[str, npt.ArrayLike]:
    """At a site: return the values of ``fields``."""
    if not step.arguments.get(KEY):
        return {}
    if rows._unnamed and rows._persons is None:  # the owner's id_column defines the clusters
        rows._unnamed.refuse_dependence()
    has_fractions = bool(weights and (rows[weights] % 1).any())
    return {KEY: [people_counts.distinct(rows._cluster_keys()), has_fractions]}


def sum_by_cluster(values_NK: F64, cluster_N: I64) -> F64:
    """Add up the rows of each cluster."""
    keys, places_N = np.unique(cluster_N, return_inverse=True)
    sums_CK = np.zeros((len(keys), values_NK.shape[1]))
    np.add.at(sums_CK, places_N, values_NK)
    return sums_CK


def read(first: Total, group: str | None, weights: str | None = None) -> Dependence:
    """At the centre: return what the counts show."""
    if KEY not in first.values:
        return Dependence(is_checked=False)
    clusters, sites_with_fractions = first[KEY].tolist()
    if clusters < first.rows:
        unit = group or "patient"
        return Dependence(clusters=clusters, unit=unit, cause=f"several rows have the same {unit}")
    if sites_with_fractions:
        return Dependence(cause=f"the weights in {weights} are not whole numbers")
    return Dependence()
