"""A site owner's limits on analyses (``[analyses]`` in ``policy.toml``), which ``fl.worker.analyses`` enforces."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fl.config import check_range, unknown
from fl.config._task_specs import ANALYSIS_KINDS
from fl.config._task_specs import CUSTOM as CUSTOM
from fl.errors import ConfigError
from fl.protocol.operations import RunQuery, computes, operation_of
from fl.queries.base import KIND

if TYPE_CHECKING:
    from fl.protocol.port import Request
    from fl.queries.policy import DataPolicy
    from fl.secagg.policy import SitePolicy

DISCLOSES: Mapping[str, str] = {kind: spec.discloses for kind, spec in ANALYSIS_KINDS.items()}
"""For each kind of analysis, what the centre receives; see ``docs/analyses-disclosure.md``."""

KINDS = tuple(DISCLOSES)
DEFAULT_TERMS_PER_ROW = 0.33
MAX_SUMS = 10_000

GENERAL_QUERIES = (
    "statistics",
    "moments",
    "refinement",
    "row-count",
    "evaluation",
    "vote",
    "noised statistics",
    "noised evaluation",
)
"""The queries that any task has. Any other query of an analysis is part of its fit, including a custom private one."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AnalysisPolicy:
    """The ``[analyses]`` table: which analyses the site answers, and their limits."""

    allow: tuple[str, ...] | None = None
    """The kinds that need no approval: names of built-in analyses, such as `glm`, and `custom`. Unset: none in version
    2, or with a minimum count, a daily query limit or required secure aggregation; otherwise all but `gbdt`."""

    max_terms_per_row: float | None = None
    """Maximum number of coefficients for each row that a fit uses at this site. Unset: 0.33 in version 2, otherwise no
    limit."""

    min_time_step: float | None = None
    """Smallest `task.step` of a survival curve, in the unit of the time column. No limit if unset."""

    max_depth: int | None = None
    """Largest depth of boosted trees. No limit if unset."""

    max_sums: int | None = None
    """Maximum number of distinct sums in one fit. Unset: 200, and 1000 for `gbdt`, in version 2 or with a daily query
    limit; otherwise no limit."""

    min_cell: int = 1
    """Refuse a fit if a category, or a value of a binary column or outcome, occurs at this site but for fewer people
    than this; 1 disables the check. `data.min_cell` does not apply to the sums of a fit."""

    def __post_init__(self) -> None:
        for kind in self.allow or ():
            if kind not in KINDS:
                error = unknown("kind of analysis", kind[:40], KINDS)
                raise ConfigError(f"analyses.allow: {error.message}", hint=error.hint)
        check_range("analyses.max_terms_per_row", self.max_terms_per_row, above=0)
        check_range("analyses.min_time_step", self.min_time_step, above=0)
        check_range("analyses.max_depth", self.max_depth, at_least=1)
        check_range("analyses.max_sums", self.max_sums, at_least=1, at_most=MAX_SUMS)
        check_range("analyses.min_cell", self.min_cell, at_least=1)

    def in_force(self, version: int, data: DataPolicy, secagg: SitePolicy) -> AnalysisLimits:
        """Resolve the unset keys, whose defaults depend on the rest of the policy."""
        is_strict, counts_queries = version >= 2, data.questions_per_day is not None
        is_restrictive = is_strict or counts_queries or data.has_limits or secagg.required
        by_default = () if is_restrictive else tuple(kind for kind in KINDS if not ANALYSIS_KINDS[kind].needs_opt_in)
        sums = {kind: self.max_sums or spec.max_sums for kind, spec in ANALYSIS_KINDS.items()}
        return AnalysisLimits(
            allowed=by_default if self.allow is None else self.allow,
            terms_per_row=self.max_terms_per_row or (DEFAULT_TERMS_PER_ROW if is_strict else None),
            sums=sums if self.max_sums or is_strict or counts_queries else {},
        )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AnalysisLimits:
    """The values in force of ``allow``, ``max_terms_per_row`` and, by kind, ``max_sums``."""

    allowed: tuple[str, ...]
    terms_per_row: float | None
    sums: Mapping[str, int]

    def refusal(self, kind: str) -> str:
        """Return why a kind is not allowed, with the line that allows it."""
        line = f"allow = {json.dumps([*self.allowed, kind])}"
        return f"the site's policy does not list {kind} in analyses.allow; its owner can set {line} under [analyses]"


def is_fit_request(request: Request) -> bool:
    """Whether a request asks for a sum of a fit, given that the run's task is an analysis.

    Raises:
        ConfigError: If this release does not know the request's phase.
    """
    operation = operation_of(request)
    return isinstance(operation, RunQuery) and computes(request) and operation.query.get(KIND) not in GENERAL_QUERIES
