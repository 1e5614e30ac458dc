"""A site owner's limits on analyses (``[analyses]`` in ``policy.toml``), which ``analysis_checks`` enforces."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

from fl.config import unknown
from fl.config._bounds import Positive, PositiveInt, Range, check_bounds
from fl.config._task_specs import ANALYSIS_KINDS
from fl.config._task_specs import CUSTOM as CUSTOM
from fl.errors import ConfigError
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.policy.data import DataPolicy
    from fl.secagg.policy import SitePolicy

DISCLOSES: Mapping[str, str] = {kind: spec.discloses for kind, spec in ANALYSIS_KINDS.items()}
"""For each kind of analysis, what the centre receives; see ``docs/analyses-disclosure.md``."""

KINDS = tuple(DISCLOSES)
DEFAULT_TERMS_PER_ROW = 0.33
MAX_SUMS = 10_000
_BY_SITE = "task.by_site shows the centre this site's own estimate and standard error, even with secure aggregation"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AnalysisPolicy:
    """The ``[analyses]`` table: which analyses the site answers, and their limits."""

    allow: tuple[str, ...] | None = None
    """The kinds that need no approval: names of built-in analyses, such as `glm`, and `custom`. Unset: none in version
    2, or with a minimum count, a daily query limit or required secure aggregation; otherwise all but `gbdt`."""

    max_terms_per_row: Positive | None = None
    """Maximum number of coefficients for each row that a fit uses at this site. Unset: 0.33 in version 2, otherwise no
    limit."""

    min_time_step: Positive | None = None
    """Smallest `task.step` of a survival curve, in the unit of the time column. No limit if unset."""

    max_depth: PositiveInt | None = None
    """Largest depth of boosted trees. No limit if unset."""

    max_sums: Annotated[int | None, Range(at_least=1, at_most=MAX_SUMS)] = None
    """Maximum number of distinct sums in one fit. Unset: 200, and 1000 for `gbdt`, in version 2 or with a daily query
    limit; otherwise no limit."""

    min_cell: PositiveInt = 1
    """Refuse a fit if a category, or a value of a binary column or outcome, occurs at this site but for fewer people
    than this; 1 disables the check. `data.min_cell` does not apply to the sums of a fit."""

    site_estimates: bool | None = None
    """Whether `task.by_site` needs no approval. The centre then reads this site's own estimate of one term, also if
    the policy requires secure aggregation. Unset: false."""

    def __post_init__(self) -> None:
        for kind in self.allow or ():
            if kind not in KINDS:
                error = unknown("kind of analysis", kind[:40], KINDS)
                raise ConfigError(f"analyses.allow: {error.message}", hint=error.hint)
        check_bounds(self, "analyses.")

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

    def describe(self, *, limits: AnalysisLimits, has_approvals: bool) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        if not (limits.allowed or has_approvals):
            return [("analyses", "none")]
        allowed = ", ".join(limits.allowed) + "; others if approved" * has_approvals
        bounds = [f"at most {limits.terms_per_row:g} terms per row"] if limits.terms_per_row else []
        if limits.sums:
            usual = limits.sums[CUSTOM]
            others = "".join(f" ({kind}: {sums})" for kind, sums in limits.sums.items() if sums != usual)
            bounds.append(f"at most {counted(usual, 'sum')} per fit{others}")
        bounds += [f"time steps of at least {self.min_time_step:g}"] if self.min_time_step else []
        bounds += [f"trees of depth at most {self.max_depth}"] if self.max_depth else []
        people = counted(self.min_cell, "person", "people")
        cells = f"refused if a category has fewer than {people}" if self.min_cell > 1 else ""
        return [
            ("analyses", allowed if limits.allowed else "only if approved"),
            *([("", ", ".join(bounds))] if bounds else []),
            ("", cells or "small counts in their sums are not suppressed"),
            *([("", "the centre may read this site's own estimates")] if self.site_estimates else []),
        ]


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
