"""Tests a run's chosen model at the sites of ``evaluation.external_sites``, which take no other part in the run.

Each is asked alone and without masks, so its figures are its own. The step waits for it as for a site that trained.
"""

from __future__ import annotations

import dataclasses

from fl.aggregation.data_checks import Lineage
from fl.aggregation.exchange import Exchange
from fl.errors import RunError, TooFewSitesError
from fl.journal import events
from fl.metrics.estimates import ExternalResult, Intervals
from fl.runfile import RunConfig
from fl.workflows import evidence


def check_untrained(config: RunConfig, lineage: Lineage | None) -> None:
    """Raise a ``RunError`` if one of the sites has trained the initial model or an ancestor of it."""
    for site in config.evaluation.external_sites or ():
        if lineage and site in lineage.fingerprints:
            raise RunError(
                f"{site} has trained the initial model, so it is no external site",
                hint="remove it from evaluation.external_sites, or start from another model",
                key="evaluation.external_sites",
            )


def announce(exchange: Exchange, config: RunConfig) -> None:
    """Show the study to the sites' owners, who can then decide while the others train."""
    if sites := config.evaluation.external_sites:
        with exchange.at_external(sites):
            exchange.approvals.discover(exchange.online())


def run(exchange: Exchange, config: RunConfig) -> None:
    """Ask the sites that have no result yet, and journal each one's.

    Raises:
        StepFailedError: If it lacks a site that the run cannot continue without.
    """
    for place, site in enumerate(config.evaluation.external_sites or ()):
        if site in exchange.journal.state.external:
            continue
        with exchange.at_external([site]):
            result = _test(exchange, dataclasses.replace(config, secagg=False), site, f"external {place}")
        if not result.rows:
            exchange.warn(f"the external site {site} has no result: {result.intervals.cause}")
        exchange.journal.append(events.ExternallyTested(site=site, result=result))


def _test(exchange: Exchange, config: RunConfig, site: str, name: str) -> ExternalResult:
    queries = evidence.queries_for(exchange, config, None, name, is_test=True)
    answers = queries.at_all([site], f"the external validation at {site}")
    try:
        model, intervals = evidence.measure(queries, answers, None)
    except TooFewSitesError as err:
        return ExternalResult(intervals=Intervals(cause=err.message))
    return ExternalResult(
        intervals=evidence.with_values(intervals, model),
        rows=model.result["rows"],
        confusion_matrix=evidence.confusion_matrix(model),
    )
