"""Finds the sites that do not serve the intended model, and the commands that correct this. No I/O.

The intended model is that of the release which a site is assigned. A site that is *behind* will install it without the
operator. One that is *stranded* never will, because it has installed a higher number: only a new release reaches it.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from fl.protocol.tags import Tag, has_tag
from fl.serving.release import DEFAULT_PROJECT, Limits
from server.store.releases import ENDED
from server.views.model.releases import ReleaseRow, Serving, ServingSite

START_WITHIN_S = 120.0
"""An online site learns of a release well within this time."""
INSTALLING = ("downloading", "loading", "shadow")
NOT_INSTALLED = ("waiting", "downloading", "refused")
"""In these states, the site's ``latest`` is only the number of an assignment."""


def release_of(serving: Serving, number: int) -> ReleaseRow | None:
    """Return a version's release; ``None`` for 0, and for a version that was released after the restored backup."""
    return next((release for release in serving.releases if release.number == number), None)


def remaining_version(serving: Serving, site: ServingSite) -> int:
    """Return the version that a site serves once it has received all withdrawals; 0 for none."""
    ended = {release.number for release in serving.releases if release.state in ENDED}
    return next((number for number in (site.active, site.previous) if number not in ended), 0)


def is_stranded(serving: Serving, site: ServingSite) -> bool:
    """Return whether a site needs a new release. It is true before the site has received a withdrawal."""
    remaining = remaining_version(serving, site)
    if _is_intended(serving, site, remaining):
        return False
    if site.state in NOT_INSTALLED and not has_tag(site.reason, Tag.SCHEMA_UNACCEPTED):
        return max(site.active, site.previous) > site.assigned
    return site.latest > site.assigned or (site.latest == site.assigned and site.state == "withdrawn")


def is_behind(serving: Serving, site: ServingSite) -> bool:
    """Return whether a site lacks its release, and is not simply installing it."""
    if site.is_stale and site.state in INSTALLING and not _is_intended(serving, site, site.latest):
        return True  # it activates that version without the centre
    release = release_of(serving, site.assigned)
    if release is None or release.state == "waiting" or _is_intended(serving, site, site.active):
        return False
    if site.is_stale or site.is_quarantined:
        return True
    if site.latest == site.assigned:
        return site.state == "waiting" or (site.state == "loading" and bool(site.reason))
    return (site.reported_s or 0) > max(release.changed_s for release in serving.releases) + START_WITHIN_S


def new_releases(serving: Serving, sites: Sequence[ServingSite], *options: str) -> Iterator[str]:
    """Yield the command lines that sign the sites' releases again, with the same limits; one for each release."""
    by_release: dict[int, list[str]] = defaultdict(list)
    for site in sites:
        by_release[site.assigned].append(site.site)
    alias, model = serving.alias, serving.model
    scope = () if serving.project == DEFAULT_PROJECT else ("--project", serving.project)
    for number, names in sorted(by_release.items()):
        promotion, plan = "", []
        if release := release_of(serving, number):
            is_for_all = not release.sites and number == max(site.assigned for site in serving.sites)
            plan = [*_plan_options(release), *([] if is_for_all else ["--sites", ",".join(names)])]
            if release.model != model:
                promotion, model = f"fl model promote {release.model} {alias} && ", release.model
        elif (last := next(iter(serving.releases), None)) and last.state in ENDED and last.model == model:
            plan = [retry_option([last.reason])]
        yield promotion + " ".join(("fl model release", alias, "--key FILE", *plan, *options, *scope))


def retry_option(reasons: Iterable[str]) -> str:
    """Return the option with which a release that failed for these reasons can be repeated."""
    return "--new-schema" if any(has_tag(reason, Tag.SCHEMA_BREAKS) for reason in reasons) else "--retry"


def _is_intended(serving: Serving, site: ServingSite, number: int) -> bool:
    """Another release of the same model counts, unless it was withdrawn."""
    served, assigned = release_of(serving, number), release_of(serving, site.assigned)
    if served is None or assigned is None:
        return number == site.assigned
    return served.model == assigned.model and served.state not in ENDED


def _plan_options(release: ReleaseRow) -> Iterator[str]:
    if release.shadow_s:
        yield f"--shadow {release.shadow_s:.0f}s"
    for name, value in dataclasses.asdict(release.limits).items():
        if value != getattr(Limits(), name):
            yield f"--{name.replace('_', '-')} {value}"
