"""A site owner's limits on analyses (``[analyses]`` in ``policy.toml``), which ``analysis_checks`` enforces."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Annotated, Literal

from fl.config import unknown
from fl.config.bounds import Positive, PositiveInt, Range, field_ranges
from fl.config.task_specs import ANALYSIS_KINDS
from fl.config.task_specs import CUSTOM as CUSTOM
from fl.errors import ConfigError
from fl.system.text import counted

DISCLOSES: Mapping[str, str] = {kind: spec.discloses for kind, spec in ANALYSIS_KINDS.items()}
"""For each kind of analysis, what the centre receives; see ``docs/analyses-disclosure.md``."""

KINDS = tuple(DISCLOSES)
MAX_SUMS = 10_000
BY_SITE = "task.by_site shows the centre this site's own estimate and standard error, even with secure aggregation"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AnalysisPolicy:
    """The ``[analyses]`` table: which analyses the site answers, and their limits."""

    allow: tuple[str, ...] = ()
    """The kinds that need no approval: names of built-in analyses, such as `glm`, and `custom`."""

    max_terms_per_row: Positive | Literal["unlimited"] = 0.33
    """Maximum number of coefficients for each row that a fit uses at this site."""

    min_time_step: Positive | None = None
    """Smallest `task.step` of a survival curve, in the unit of the time column. No limit if unset."""

    max_depth: PositiveInt | None = None
    """Largest depth of boosted trees. No limit if unset."""

    max_sums: Annotated[int, Range(at_least=1, at_most=MAX_SUMS)] | Literal["unlimited"] | None = None
    """Maximum number of distinct sums in one fit. Unset: 200, and 1000 for `gbdt`."""

    min_cell: PositiveInt = 1
    """Refuse a fit if a category, or a value of a binary column or outcome, occurs at this site but for fewer people
    than this; 1 disables the check. `data.min_cell` does not apply to the sums of a fit."""

    site_estimates: bool = False
    """Whether `task.by_site` needs no approval. The centre then reads this site's own estimate of one term, also if
    the policy requires secure aggregation."""

    def __post_init__(self) -> None:
        for kind in self.allow:
            if kind not in KINDS:
                error = unknown("kind of analysis", kind[:40], KINDS)
                raise ConfigError(f"analyses.allow: {error.message}", hint=error.hint)
        for key, allowed in field_ranges(AnalysisPolicy).items():
            if (value := getattr(self, key)) not in (None, "unlimited"):
                allowed.check(f"analyses.{key}", value)

    @property
    def terms_per_row(self) -> float | None:
        """The limit on a fit's terms for each row; ``None`` if there is none."""
        return None if self.max_terms_per_row == "unlimited" else self.max_terms_per_row

    @property
    def sums(self) -> Mapping[str, int]:
        """By kind, the limit on a fit's sums; empty if there is none."""
        if self.max_sums == "unlimited":
            return {}
        return {kind: self.max_sums or spec.max_sums for kind, spec in ANALYSIS_KINDS.items()}

    def describe(self, *, has_approvals: bool) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        if not (self.allow or has_approvals):
            return [("analyses", "none")]
        allowed = ", ".join(self.allow) + "; others if approved" * has_approvals
        bounds = [f"at most {self.terms_per_row:g} terms per row"] if self.terms_per_row else []
        if self.sums:
            usual = self.sums[CUSTOM]
            others = "".join(f" ({kind}: {sums})" for kind, sums in self.sums.items() if sums != usual)
            bounds.append(f"at most {counted(usual, 'sum')} per fit{others}")
        bounds += [f"time steps of at least {self.min_time_step:g}"] if self.min_time_step else []
        bounds += [f"trees of depth at most {self.max_depth}"] if self.max_depth else []
        people = counted(self.min_cell, "person", "people")
        cells = f"refused if a category has fewer than {people}" if self.min_cell > 1 else ""
        return [
            ("analyses", allowed if self.allow else "only if approved"),
            *([("", ", ".join(bounds))] if bounds else []),
            ("", cells or "small counts in their sums are not suppressed"),
            *([("", "the centre may read this site's own estimates")] if self.site_estimates else []),
        ]

    def refusal(self, kind: str) -> str:
        """Return why a kind is not allowed, with the line that allows it."""
        line = f"allow = {json.dumps([*self.allow, kind])}"
        return f"the site's policy does not list {kind} in analyses.allow; its owner can set {line} under [analyses]"
