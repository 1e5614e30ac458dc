"""Warns of thresholds that a gate cannot judge reliably, before any site is asked or spends privacy budget."""

from __future__ import annotations

import math
from collections.abc import Iterator

from fl.aggregation.private import guaranteed_noisy_sites
from fl.data.holdout import DEFAULT
from fl.metrics import risk_scores
from fl.runfile import RunConfig
from fl.runfile.privacy_defaults import renamed_limits
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted
from server.gates import units
from server.settings.gate import Gate

SIGMAS = 1.96
"""Noise is stated as the half-width of its 95 % interval."""

SMALL_DIFFERENCE, SMALL_ERROR = 0.01, 0.05
"""The noise that is acceptable for an ``[against]`` threshold of 0, and for a threshold under ``[sites]``."""


def warnings(gate: Gate, config: RunConfig, *, sites: int, examples: int | None, compares: bool) -> Iterator[str]:
    """Yield the warnings about a gate for a run's model.

    Args:
        gate: The thresholds.
        config: The training run.
        sites: The number of sites.
        examples: The training examples of all sites in one round, if they are known.
        compares: Whether the gate has, or will have, a baseline.
    """
    if "loss" in gate.centre and not (gate.sites or gate.worst_site) and units.may_be_computed(config):
        yield "outliers in the training data can shrink centre.loss, unless the run has corrected it; prefer centre.mae"
    if config.privacy and gate.worst_site:
        yield "worst_site cannot pass, because an evaluation with [privacy] has only pooled metrics; use [sites]"
    if config.privacy:
        sites = max(sites, MIN_SITES if config.secagg else 1)
        yield from _noise_warnings(gate, config, sites, _evaluation_rows(config, examples), compares)


def _noise_warnings(gate: Gate, config: RunConfig, sites: int, rows: int, compares: bool) -> Iterator[str]:
    assert config.privacy
    limits, bins = config.privacy.metric_limits, risk_scores.NOISED_BINS if config.evaluation.metrics else None
    limits_by_name = limits | renamed_limits(limits)
    terms = config.privacy.query_terms(1 + bool(compares and gate.against) + bool(config.secagg))
    noise = terms.cost.noise_multiplier * math.sqrt(sites / guaranteed_noisy_sites(config, sites))
    noise *= SIGMAS * risk_scores.divisors(len(limits), bins)[0]
    for table, name, bound in gate.bounds():
        of_sum, acceptable = noise * limits_by_name.get(name, 1.0), SMALL_ERROR
        if table == "against" and compares:
            of_sum *= math.sqrt(2)
            acceptable = min(abs(end) for end in (bound.at_least, bound.at_most) if end is not None) or SMALL_DIFFERENCE
        elif table != "sites" or not rows:
            continue
        if rows * acceptable < of_sum:
            about = "about" if name in limits_by_name else "at least"  # the AUROC's also depends on the scores
            size = f"about {rows:,}" if rows else "1,000"
            yield (
                f"privacy noise may decide {table}.{name} ({bound.in_words()}): it is {about} "
                f"±{of_sum / (rows or 1000):.2g} with {size} evaluation examples at {counted(sites, 'site')}, and "
                f"±{acceptable:g} needs {of_sum / acceptable:,.0f}; a larger privacy.query_epsilon reduces it"
            )


def _evaluation_rows(config: RunConfig, examples: int | None) -> int:
    """Estimate the size of the evaluation set from that of a training round; 0 if that is unknown."""
    assert config.privacy
    holdout, turns = config.holdout or DEFAULT, config.privacy.terms(config.run.rounds).turns or 1
    fraction = 1 / holdout.folds if holdout.folds else holdout.hashed_fraction or 0.0
    if holdout.validation:
        fraction = holdout.validation * (1 - fraction)
    return round((examples or 0) * turns * fraction / (1 - fraction))
