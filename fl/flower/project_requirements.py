"""Checks the requirements of a project at the sites, which know the unmet ones once they have admitted its code."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from packaging.requirements import Requirement

from fl.aggregation.aggregator import Aggregator
from fl.aggregation.exchange import Exchange
from fl.flower.apps import unmet_requirements
from fl.flower.apps.environment import Declaration
from fl.projects.manifest import Manifest
from fl.protocol.operations import Ping
from fl.protocol.requirements import REPORT_KEY, Report
from fl.runfile import RunConfig


def check(exchange: Exchange, config: RunConfig, project: Manifest) -> None:
    """Check the sites before a run's first round or sum, and journal the warnings.

    Raises:
        RunError: If no site can import the task.
    """
    state = exchange.journal.state
    if any(entry.opened for entry in state.rounds.values()) or state.sums or state.measured:
        return
    if config.kind.has_rounds:
        sites = exchange.await_sites("checking the sites for [code]")
    elif config.measure and config.measure.cohort:  # only a sample of the sites may be asked
        return
    else:
        sites = exchange.online()
    reports = _ask(exchange, config, sites)
    declaration = Declaration(requirements=dict(enumerate(map(Requirement, project.requirements))))
    unmet_requirements.require_one_site(
        declaration, reports, "task", then="; then fl run resume, which needs no new approval"
    )
    for warning in unmet_requirements.limited(unmet_requirements.site_warnings(declaration, reports, "task")):
        exchange.warn(warning)


def _ask(exchange: Exchange, config: RunConfig, sites: Sequence[str]) -> dict[str, Report]:
    """Return each site's report, after its owner's decision."""
    aggregator = Aggregator(exchange, dataclasses.replace(config, privacy=None), None)
    aggregator.label = "project"
    failures: dict[str, str] = {}
    replies = aggregator.ask(Ping(with_requirements=True), sites, failures)
    reports = {reply.site: Report.decode(reply.report.get(REPORT_KEY)) for reply in replies}
    return reports | {site: Report(unchecked=reason) for site, reason in failures.items()}
