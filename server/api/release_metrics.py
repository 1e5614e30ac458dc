"""The part of ``/metrics`` about releases and the sites that serve them.

Label values are the names of released aliases and of enrolled sites, and fixed words. A site's reasons and input names
never become labels, and a reported version only if the centre has such a release.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import get_args

from prometheus_client.core import GaugeMetricFamily
from sqlalchemy.orm import Session

from server.views.model import releases
from server.views.model.serving_status import SiteProblem, site_problems

MAX_ALIASES = 50
"""Number of aliases that have series, most recently changed first."""
MAX_NAMED_SITES = 50
"""Number of series that name a site."""

_GAUGES: dict[str, tuple[str, *tuple[str, ...]]] = {
    "release_version": ("The number of the newest release.",),
    "release_state": ("1 for the state of the newest release's rollout, 0 for the other states.", "state"),
    "release_state_seconds": ("Time since the newest release's rollout entered its state.",),
    "serving_sites": ("Online sites by the version that they serve.", "version"),
    "serving_stale_sites": ("Offline sites that allow the model; their last report may be outdated.",),
    "serving_problem_sites": ("Sites with a failed release, a withdrawn version, a warning or drift.", "problem"),
    "serving_site_problem": (f"1 for each of up to {MAX_NAMED_SITES} problems of sites.", "site", "problem"),
    "serving_requests": ("Requests to the active version at online sites that share metrics.",),
    "serving_errors": ("Those requests that had a server error or a non-finite output.",),
    "serving_worst_p95_seconds": ("The highest 95th percentile of latency among those sites.",),
}
"""Help text and further labels. Requests are a gauge because the sum falls when a site switches or goes offline."""

_Sample = tuple[str, tuple[str, ...], float]


def collect(session: Session, now_s: float) -> Iterator[GaugeMetricFamily]:
    """Yield the metric families."""
    families = {
        name: GaugeMetricFamily(f"fedfleet_{name}", help_text, labels=["project", "alias", *labels])
        for name, (help_text, *labels) in _GAUGES.items()
    }
    found = sorted(releases.serving(session, now_s), key=lambda serving: -serving.releases[0].changed_s)[:MAX_ALIASES]
    for serving in found:
        for name, labels, value in _samples(serving, now_s):
            families[name].add_metric([serving.project, serving.alias, *labels], value)
    for site_labels in itertools.islice(_site_problems(found), MAX_NAMED_SITES):
        families["serving_site_problem"].add_metric(site_labels, 1)
    yield from families.values()


def _samples(serving: releases.Serving, now_s: float) -> Iterator[_Sample]:
    newest, online = serving.releases[0], [site for site in serving.sites if not site.is_stale]
    yield "release_version", (), newest.number
    for state in get_args(releases.State):
        if state != "superseded":
            yield "release_state", (state,), state == newest.state
    yield "release_state_seconds", (), max(0.0, now_s - newest.changed_s)
    labels = {0: "none"} | {release.number: str(release.number) for release in serving.releases}
    for version, count in sorted(Counter(labels.get(site.active, "other") for site in online).items()):
        yield "serving_sites", (version,), count
    yield "serving_stale_sites", (), len(serving.sites) - len(online)
    problems = Counter(name for site in serving.sites for name in site_problems(serving, site))
    for problem in get_args(SiteProblem):
        yield "serving_problem_sites", (problem,), problems[problem]
    if sharing := [site for site in online if site.requests is not None]:
        yield "serving_requests", (), sum(site.requests or 0 for site in sharing)
        yield "serving_errors", (), sum(site.errors or 0 for site in sharing)
    if latencies_ms := [site.p95_ms for site in online if site.p95_ms is not None]:
        yield "serving_worst_p95_seconds", (), max(latencies_ms) / 1000


def _site_problems(found: Sequence[releases.Serving]) -> Iterator[list[str]]:
    for serving in found:
        for site in serving.sites:
            for problem in site_problems(serving, site):
                yield [serving.project, serving.alias, site.site, problem]
