"""The server side of differential privacy: derives a run's privacy terms, and tracks the ε that it has spent.

``fl.workflows`` and the aggregators call it; the site side is ``fl.worker.privacy``. Sites send already noised sums of
per-example gradients, followed by evaluation metrics. ``fl.protocol.private_sum`` turns these into a model update, at
the server for a masked sum and at each site otherwise.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl import seeding
from fl.config import load, to_dict
from fl.config.run_kinds import kind_of
from fl.errors import ConfigError
from fl.journal import events
from fl.metrics.risk_scores import NOISED_BINS
from fl.privacy.section import PrivacySection
from fl.privacy.terms import Terms
from fl.protocol.tags import Tag, has_tag
from fl.secagg.parameters import thresholds

if TYPE_CHECKING:
    from fl.journal.state import RunState
    from fl.runfile import RunConfig

UNPROTECTED_MODEL = "with [privacy] but without secure aggregation, a site's initial model would leave it unprotected"
SET_MODEL = "save the untrained model as safetensors, and name that file in run.initial_model"


def terms_of(config: RunConfig) -> Terms | None:
    """Return the privacy terms to send to sites; ``None`` if the run is not private."""
    if config.privacy is None:
        return None
    if config.measure:  # with secure aggregation, budget for one failed attempt
        answers = max(1, len(config.measure.models)) + bool(config.secagg)
        return config.privacy.query_terms(answers, reads_both_sets=config.measure.question == "statistics")
    if not config.kind.has_rounds:  # one query that spends the whole budget
        answers = 1 + bool(config.secagg and config.privacy.spare_rounds)
        return dataclasses.replace(config.privacy.query_terms(answers), epsilon=float(config.privacy.epsilon))
    terms, weights = config.privacy.terms(config.run.rounds), config.training.class_weights
    if terms.protects == "site":  # sites apply class weights in their usual training, and do not evaluate
        return terms
    return dataclasses.replace(
        terms,
        class_weights=weights if isinstance(weights, tuple) else None,
        score_bins=NOISED_BINS if config.evaluation.metrics else None,
    )


def lacks_accuracy(state: RunState) -> bool:
    """Whether a site has reported that the task has no accuracy, so that its place in the sums holds only noise."""
    groups = (state.warnings, *state.data_warnings.values())
    return any(has_tag(warning, Tag.NO_ACCURACY) for warnings in groups for warning in warnings)


def guaranteed_noisy_sites(config: RunConfig, sites: int) -> int:
    """Return m, such that a sum over this many sites has ``√(sites / m)`` times the noise of central DP."""
    assert config.privacy
    if config.privacy.mode != "distributed":
        return 1 if config.privacy.mode == "local" else sites
    assert config.secagg
    fraction = 0.0 if config.analysis else config.secagg.max_dropout_fraction  # an analysis needs all its sites
    max_dropouts = config.privacy.max_dropouts
    return thresholds(sites, max_dropout_fraction=fraction, most_dropouts=max_dropouts).honest_survivors


def describe_guarantee(tables: Mapping[str, Any]) -> str:
    """Describe the privacy guarantee of a stored run file; empty without ``[privacy]``."""
    if not (isinstance(tables.get("privacy"), Mapping) and "task" in tables):
        return ""
    try:
        section = load(PrivacySection, tables["privacy"], table="privacy")
        return (section.query_terms(1) if kind_of(tables).is_query else section.terms(1)).in_words()
    except ConfigError:  # the table of a custom Flower app, or of a later release
        return ""


def option(terms: Terms, run: str) -> dict[str, Any]:
    """Encode the terms as a request option; see ``fl.protocol.operations.privacy_terms``."""
    return {"run": run, "terms": to_dict(terms)}


def run_option(terms: Terms | None, state: RunState) -> dict[str, Any] | None:
    """Return the ``option`` of a journaled run; ``None`` if the run is not private."""
    return option(terms, state.run_id) if terms else None


def epsilon_so_far(terms: Terms, state: RunState, number: int) -> float:
    """Return an upper bound on the ε that the run has spent by the end of a round."""
    return round(terms.epsilon_after(answers_so_far(terms, state, number)), 6)


def answers_so_far(terms: Terms, state: RunState, number: int) -> int:
    """Return the most answers that can depend on one record by the end of a round. Every attempt counts."""
    if state.round_offset:  # the attempts after the backup are unknown, but no site answers more often than this
        return terms.answers
    attempts_per_partition = Counter[int]()
    for round_number in range(1, number + 1):
        attempts_per_partition[terms.turn(round_number)] += len(state.round(round_number).opened)
    return min(max(attempts_per_partition.values(), default=0), terms.answers)


def charge_event(terms: Terms, state: RunState, opened: events.RoundOpened) -> events.PrivacyPaid:
    """Return the server's accounting event for an attempt that was opened, before any request is sent."""
    epsilon = epsilon_so_far(terms, state, opened.round)
    return events.PrivacyPaid(round=opened.round, attempt=opened.attempt, rho=terms.cost.each, epsilon=epsilon)


def skipped_sites(terms: Terms | None, number: int, sites: Sequence[str]) -> dict[str, str]:
    """Return the sites that skip a round under site-level ``rounds_each``. This depends only on their names."""
    if not (terms and terms.turns and terms.protects == "site"):
        return {}
    skipping = (site for site in sites if seeding.derive(0, "turn", site) % terms.turns != terms.turn(number))
    return dict.fromkeys(skipping, "it is not its turn (privacy.rounds_each)")


def check_initial_model(config: RunConfig) -> None:
    """Refuse a deployed training of custom code with noise but without masks, unless it names its initial model.

    Raises:
        ConfigError: Naming the key.
    """
    is_unmasked = config.privacy and not config.secagg
    if is_unmasked and config.kind.has_rounds and ":" in config.task["name"] and not config.run.initial_model:
        raise ConfigError(UNPROTECTED_MODEL, hint=SET_MODEL, key="run.initial_model")


def check_deployed(config: RunConfig) -> None:
    """Refuse central DP, which is only available in simulations.

    Raises:
        ConfigError: If the server would add the noise.
    """
    if config.privacy and config.privacy.mode == "central":
        raise ConfigError(
            'privacy.mode "central" is for fl sim only: the centre would see sums without noise',
            hint='mode = "distributed": 1.3 times the noise with 10 sites',
        )
