"""Finds the selected sites that a gate's result lacks."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any

from fl.aggregation.transport import list_reasons
from fl.config import share_or_count
from fl.protocol.tags import Tag, with_tag
from fl.report.formatting import names

OFFLINE = with_tag("is not online", Tag.OFFLINE)
MAX_NAMES = 20


@dataclasses.dataclass(frozen=True, slots=True)
class Coverage:
    """The number of sites in a result, and the selected sites that are missing, with the reasons."""

    num_present: int
    missing: Mapping[str, str]
    num_unnamed: int = 0
    """The further sites that the value omits. A masked sum shows only their number."""

    @classmethod
    def of(cls, found: Mapping[str, Any], unusable: Mapping[str, str]) -> Coverage:
        """Read a query's result. The ``unusable`` sites have answered, but without a value."""
        present, reasons = set(found.get("sites", ())) - unusable.keys(), {**found.get("without", {}), **unusable}
        selected = {*found.get("selected", reasons), *unusable}  # without a selection, all sites that were asked
        return cls(len(present), {site: reasons.get(site, OFFLINE) for site in sorted(selected - present)})

    def without_unnamed(self, num_sites: int) -> Coverage:
        """Return the coverage of a metric whose counts this many of the present sites have withheld."""
        return dataclasses.replace(self, num_present=self.num_present - num_sites, num_unnamed=num_sites)

    @property
    def total(self) -> int:
        """The number of selected sites."""
        return self.num_present + len(self.missing) + self.num_unnamed

    def needed(self, min_sites: float | None) -> int:
        """Return the number of sites that ``min_sites`` asks for; all if it is unset."""
        return self.total if min_sites is None else share_or_count(min_sites, self.total)

    def warnings(self) -> tuple[str, ...]:
        """Return a warning with the reasons, if a site is missing."""
        missing = names(list(self.missing), MAX_NAMES)
        text = f"the verdict covers {self.num_present} of {self.total} sites, without {missing}"
        return (text + list_reasons(self.missing),) if self.missing else ()


def lacking(sites: Iterable[str]) -> str:
    """Return the end of an execution's reason that names the missing sites; empty if there are none."""
    missing = sorted(set(sites))
    return f"; the verdict lacks {names(missing, MAX_NAMES)}" if missing else ""


def without_value(model: Mapping[str, Any], metric: str, *, needs_each: bool) -> dict[str, str]:
    """Return the sites without evaluation examples and, if ``needs_each``, those without a value of the metric."""
    reasons = {}
    for site, result in model.get("sites", {}).items():
        if not result["rows"]:
            reasons[site] = "has no evaluation example"
        elif needs_each and (cause := result.get("undefined", {}).get(metric)):
            reasons[site] = f"{metric} is undefined: {cause}"
        elif needs_each and metric not in result["metrics"]:
            reasons[site] = f"did not report {metric}"
    return reasons
