"""Words the sites' reports on the requirements of a Flower app or a project, and decides whether they stop its run."""

from __future__ import annotations

from collections.abc import Mapping

from fl.errors import RunError
from fl.flower.apps import environment
from fl.flower.apps.environment import Declaration
from fl.protocol.requirements import Report
from fl.system.text import counted, join_names

MAX_NAMES = 8
MAX_WARNINGS = 20
SITE_FIX = "the site's owner must install them, add their wheels to the wheelhouse, or choose a task image for the app"


def describe(declaration: Declaration, report: Report) -> str:
    """List a report's unmet requirements, the missing distributions first."""
    return join_names(
        [
            environment.describe(requirement) + (f" ({entry.detail})" if entry.detail else "")
            for entry in sorted(report.unmet, key=lambda entry: entry.kind != "missing")
            if (requirement := declaration.requirements.get(entry.index))
        ],
        MAX_NAMES,
    )


def require_one_site(
    declaration: Declaration, reports: Mapping[str, Report], component: str, *, then: str = ""
) -> None:
    """Raise ``RunError`` if importing the ``ClientApp`` or the ``task`` is certain to fail at each of these sites."""
    if reports and all(report.cannot_start for report in reports.values()):
        groups = _group(declaration, reports)
        where = [f"{lacking} at {join_names(sites, MAX_NAMES)}" for (lacking, _, _), sites in groups.items()]
        missing = "; ".join(where[:MAX_NAMES])
        raise RunError(f"no online site can import the {component}; missing: {missing}: {SITE_FIX}{then}")


def site_warnings(declaration: Declaration, reports: Mapping[str, Report], component: str) -> list[str]:
    """Return one warning for each group of sites with the same findings."""
    warnings = []
    for (lacking, cannot_start, unchecked), sites in _group(declaration, reports).items():
        names = join_names(sites, MAX_NAMES)
        subject = f"{names} {'lacks' if len(sites) == 1 else 'lack'} {lacking}"
        if unchecked:
            warnings.append(f"requirements not checked at {names}: {unchecked}")
        elif cannot_start:
            warnings.append(f"{subject}, so the {component} will fail there: {SITE_FIX}")
        elif lacking:
            warnings.append(f"{subject}: if the {component} needs them, {SITE_FIX}")
    return warnings


def limited(warnings: list[str]) -> list[str]:
    """Replace the warnings after the first ``MAX_WARNINGS`` with their number."""
    if len(warnings) <= MAX_WARNINGS:
        return warnings
    more = counted(len(warnings) - MAX_WARNINGS, "more warning")
    return [*warnings[:MAX_WARNINGS], f"{more} about requirements are not shown"]


def _group(declaration: Declaration, reports: Mapping[str, Report]) -> dict[tuple[str, bool, str], list[str]]:
    groups: dict[tuple[str, bool, str], list[str]] = {}
    for site, report in sorted(reports.items()):
        groups.setdefault((describe(declaration, report), report.cannot_start, report.unchecked), []).append(site)
    return groups
