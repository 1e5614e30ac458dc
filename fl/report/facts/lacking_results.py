"""Finds the results that a completed run was asked for, but lacks. They decide its condition."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fl.config.run_kinds import external_sites, is_masked
from fl.data.holdout import holdout_of
from fl.journal.state import RunState
from fl.report.facts.missing_sites import query_result
from fl.report.formatting import names

MAX_NAMED_SITES = 2


def lacking_results(state: RunState, config: Mapping[str, Any], journal: Path) -> tuple[str, ...]:
    """Return a short name for each such result. The run's warnings have the causes."""
    if state.status != "completed" or state.is_app:
        return ()
    if not state.committed_rounds:
        return tuple(_of_query(query_result(journal))) if state.measured else ()
    has_test_set = not holdout_of(state.split).is_empty
    sites_evaluate = bool(config.get("evaluation", {}).get("sites_every")) and has_test_set
    sites_evaluate &= not config.get("privacy") and not state.has_no_evaluation
    lacking = []
    if sites_evaluate and is_masked(config) and "sites" not in state.rounds[state.committed_rounds].evaluated:
        lacking.append("the last evaluation")
    lacking += _of_personalisation(state, config, sites_evaluate=sites_evaluate)
    lacking += _of_evidence(state, config)
    return tuple(lacking)


def _of_query(result: Mapping[str, Any]) -> Iterator[str]:
    if (result.get("intervals") or {}).get("cause"):
        yield "intervals"
    if "not_evaluated" in result:
        yield "test metrics"
    elif sites := sorted((result.get("evaluation") or {}).get("without", ())):
        yield f"{names(sites, MAX_NAMED_SITES)} in the test metrics"


def _of_personalisation(state: RunState, config: Mapping[str, Any], *, sites_evaluate: bool) -> Iterator[str]:
    event = state.personalised
    if event is None:
        if config.get("personalisation"):
            yield "personalised models"
        return
    if sites := sorted(state.trained.intersection(event.without)):
        yield f"personalised models at {names(sites, MAX_NAMED_SITES)}"
    if sites_evaluate and event.not_evaluated:
        yield f"personalised metrics at {names(event.not_evaluated, MAX_NAMED_SITES)}"


def _of_evidence(state: RunState, config: Mapping[str, Any]) -> Iterator[str]:
    evidence = state.evidence
    if evidence is None:
        if config.get("baseline") is not None:
            yield "local baselines"
        return
    if state.threshold and state.threshold.cause:
        yield "the threshold"
    if evidence.is_test and not evidence.intervals.models:
        yield "the final test"
    if sites := [site for site in external_sites(config) if not (site in state.external and state.external[site].rows)]:
        yield f"the external validation at {names(sites, MAX_NAMED_SITES)}"
    baseline = evidence.baseline
    if not config.get("privacy"):  # which sends no sums
        if evidence.intervals.cause:
            yield "intervals"
        elif sites := sorted(state.trained.difference(evidence.sites)):
            yield f"{names(sites, MAX_NAMED_SITES)} in the intervals"
        if baseline and baseline.cause:
            yield "the baseline comparison"
            return
    if baseline and baseline.without:
        yield f"local baselines at {names(baseline.without, MAX_NAMED_SITES)}"
