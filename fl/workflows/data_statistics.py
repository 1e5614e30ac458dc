"""Asks the sites for the statistics that ``[data]`` needs before round 1; ``standardisation`` derives the overrides."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.config import share_or_count
from fl.config.task_specs import spec_of
from fl.data.holdout import holdout_of
from fl.errors import RunError, TooFewSitesError
from fl.journal import events
from fl.queries import Moments, suppression
from fl.runfile import RunConfig
from fl.tasks.data.survey import Column
from fl.tasks.registry import comparison
from fl.workflows import earlier_scaling, standardisation
from fl.workflows.analytics import Analytics, Participation
from fl.workflows.queries import SingleQuery
from fl.workflows.workflow import Step

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)


class DeclinedError(RunError):
    """Too few sites answer the query of ``[data]``, even for ``data.optional``."""


def compute_standardisation(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> events.Measured:
    """Compute the statistics that ``[data]`` needs. As for a round, wait for sites and their training windows.

    An earlier run's are used instead if the query would reveal a site; see ``earlier_scaling``.

    Raises:
        RunError: If fewer than the quorum answer in ``round.attempts`` attempts, an input cannot be scaled, or fewer
            than two classes occur.
    """
    data = config.data
    assert data
    analytics = Analytics(exchange, config, credentials, linger_s=config.round.linger_s)
    analytics.aggregator.is_optional = bool(data.optional)
    purpose = "computing data statistics"
    offer = earlier_scaling.load(exchange.journal.directory)

    def sample_cohort() -> Sequence[str]:
        return analytics.sample_cohort(
            exchange.await_sites(purpose, ahead_s=config.round.open_for_s or 0.0), data.cohort
        )

    def attempt(asked: Sequence[str]) -> tuple[dict[str, Any], tuple[Column, ...], Participation] | None:
        answers = Participation()
        analytics.find_ready(answers, "refused", asked)
        masking = analytics.aggregator.masking
        if offer and masking and offer.replaces_query(sites := masking.roster().intersection(answers.ready)):
            exchange.warn(offer.explain(sites))
            return None
        num_available = len(set(asked) - exchange.closed().keys())
        quorum = min(num_available, share_or_count(config.round.quorum, num_available))
        analytics.aggregator.quorum = 1 if data.optional else quorum
        try:
            query = Moments(columns=analytics.agree_on_columns(answers), training_only=training_only or None)
            found = analytics.run(SingleQuery(Step(query)), answers)
        except TooFewSitesError as err:
            if data.optional and exchange.closed().keys().isdisjoint(asked):  # otherwise a later attempt has more sites
                raise DeclinedError(err.message) from err
            raise
        _check_absent(exchange, config, query.columns, found.basis.absent)
        if data.optional and (len(answers.sites) < quorum or analytics.aggregator.refusals):
            exchange.warn(f"the statistics for [data] apply to all sites, but omit some{list_reasons(answers.without)}")
        return found.value, query.columns, answers

    training_only = bool(data.training_only) and holdout_of(exchange.split).is_default  # any other holdout implies it
    found = analytics.runner.retry(purpose, sample_cohort, attempt)
    earlier_scaling.discard(exchange.journal.directory)
    if found is None:
        assert offer
        return analytics.write(Moments.kind, offer.reused(), Participation(sites=tuple(offer.result["sites"])))
    result, columns, answers = found
    has_target = bool(columns) and not columns[-1].is_input
    # "agreed" holds the overrides of [task] that all sites then use, such as feature scales and classes.
    min_cells = answers.min_cells()
    agreed = standardisation.from_moments(
        data, config.task, result["columns"], is_suppressed=bool(min_cells), has_target=has_target
    )
    if data.scale == "all" and len(columns) <= 1 and not agreed.keys() & {"scale", "target_std"}:
        exchange.warn(
            "data.scale has no effect: the task's survey has no input columns; "
            'see "Statistics of all sites" in docs/reference/custom-tasks.md'
        )
    agreed |= _stable_split(config.task, agreed)
    result = suppression.mark(result, min_cells, len(answers.sites)) | {"agreed": agreed}
    log.info(
        "computed statistics of %d rows at %d sites%s",
        result["rows"],
        len(answers.sites),
        list_reasons(answers.without),
    )
    return analytics.write(Moments.kind, result, answers)


def _check_absent(exchange: Exchange, config: RunConfig, columns: Sequence[Column], absent: Mapping[str, str]) -> None:
    """Refuse a numeric input that each site would scale itself, and report the other columns without statistics."""
    assert config.data
    for column in columns:
        name = column.name
        if name not in absent or name in config.task.get("scale", ()) or name in config.task.get("shares", ()):
            continue
        problem = f"column {name} has no statistics for [data]: {absent[name]}"
        is_input = column.is_input or column is not columns[-1]
        if config.data.scale == "all" and is_input and column.kind in ("number", "date"):
            raise RunError(
                f"{problem}, so a value would mean something else at each site",
                hint="write its mean and standard deviation in task.scale, or leave the column out",
                code="no_statistics",
                key="task.scale",
            )
        exchange.warn(f"{problem}; a site imputes any missing values itself, which prevents an export; set task.shares")


def _stable_split(task: Mapping[str, Any], agreed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the override with which the split does not depend on the categories that were found."""
    if not spec_of(task).has_split_categories or task.get("group") or "categories" not in agreed:
        return {}
    wanted = comparison.split_categories(task)
    return {"split_categories": [wanted]} if wanted != agreed["categories"] or "split_categories" in task else {}
