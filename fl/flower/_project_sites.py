"""The centre's checks of the sites that are to run a project: their releases, and the project's requirements.

A site's status shows whether it supports projects, so an older site gets no request, and its owner has nothing to
approve. A task image's release and the unmet requirements are known only once the site has admitted the code.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from packaging.requirements import Requirement

from fl.aggregation.aggregator import Aggregator
from fl.aggregation.exchange import Exchange
from fl.arrays import ArrayFile
from fl.config._project.manifest import Manifest
from fl.errors import RunError
from fl.flower.apps import _unmet
from fl.flower.apps.environment import Declaration
from fl.flower.grid import GridSites
from fl.protocol._causes import Cause, has_cause, with_cause
from fl.protocol.operations import Ping
from fl.protocol.port import _PROJECTS, Failure, Reply, Request
from fl.protocol.requirements import REPORT_KEY, Report
from fl.runfile import RunConfig
from fl.system._formatting import join_names

OUTDATED = with_cause("[code] needs a newer release of fedfleet at this site", Cause.OLD_SITE)


class ProjectSites(GridSites):
    """Refuses on behalf of the sites that are too old, which could run the task without one of its files."""

    def __init__(self, *arguments: Any, project_format: int = 1, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._format = project_format
        self._refusals: list[Reply] = []

    def outdated(self, sites: Collection[str]) -> set[str]:
        """Return those of ``sites`` whose status lacks the capability."""
        formats = self.grid.gateway.runs_projects()
        return {site for site in sites if formats.get(site, self._format) < self._format}

    def ask(
        self,
        sites: Sequence[str],
        request: Request,
        model: ArrayFile | None,
        payloads: Mapping[str, bytes] | None = None,
    ) -> None:
        outdated = self.outdated(sites)
        self._refusals += [_refusal(site, request) for site in sorted(outdated)]
        super().ask([site for site in sites if site not in outdated], request, model, payloads)

    def replies(self, timeout_s: float) -> Iterator[Reply]:
        while self._refusals:
            timeout_s = 0.0
            yield self._refusals.pop()
        for reply in super().replies(timeout_s):  # a gateway that has just started lacks some statuses
            yield reply if _PROJECTS in reply.capabilities else _refusal(reply.site, reply.request)

    def check(self, exchange: Exchange, config: RunConfig, project: Manifest) -> None:
        """Check the sites before a run's first round or sum, and journal the warnings.

        Raises:
            RunError: If no site can import the task, or a site is too old to train it. A query lists such a site
                among those that did not answer.
        """
        state = exchange.journal.state
        if any(entry.opened for entry in state.rounds.values()) or state.sums or state.measured:
            return
        if config.kind.has_rounds:
            _refuse_outdated(self.outdated(exchange.online()), project)
            reports = _ask(exchange, config, project, exchange.await_sites("checking the sites for [code]"))
            outdated = [site for site, report in reports.items() if has_cause(report.unchecked, Cause.OLD_SITE)]
            _refuse_outdated(outdated, project)
        elif project.requirements and not (config.measure and config.measure.cohort):  # else only a sample is asked
            reports = _ask(exchange, config, project, exchange.online())
        else:
            return
        if project.requirements:
            declaration = Declaration(requirements=dict(enumerate(map(Requirement, project.requirements))))
            _unmet.require_one_site(
                declaration, reports, "task", then="; then fl run resume, which needs no new approval"
            )
            for warning in _unmet.limited(_unmet.site_warnings(declaration, reports, "task")):
                exchange.warn(warning)


def _ask(exchange: Exchange, config: RunConfig, project: Manifest, sites: Sequence[str]) -> dict[str, Report]:
    """Return each site's report, after its owner's decision."""
    aggregator = Aggregator(exchange, dataclasses.replace(config, privacy=None), None)
    aggregator.label = "project"
    failures: dict[str, str] = {}
    replies = aggregator.ask(Ping(with_requirements=bool(project.requirements)), sites, failures)
    reports = {reply.site: Report.decode(reply.report.get(REPORT_KEY)) for reply in replies}
    return reports | {site: Report(unchecked=reason) for site, reason in failures.items()}


def _refusal(site: str, request: Request) -> Reply:
    return Reply(site=site, request=request, failure=Failure(code="refused", reason=OUTDATED))


def _refuse_outdated(sites: Collection[str], project: Manifest) -> None:
    feature = "[code] with files, requirements or src/"
    if project.format > 1:
        feature = "a script" if project.script else "code.work_directory"
    if names := join_names(sorted(sites)):  # the journal records no hint
        raise RunError(
            f"{feature} needs a newer release of fedfleet at {names}: "
            "upgrade these sites and their task images, then fl run resume; or list the others in round.sites"
        )
