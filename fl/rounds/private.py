"""A private round at the centre: the terms that a run file comes to, what it may not ask besides, what a sum says.

The sites' part is ``private_site``. What is summed is the gradients of single records and, behind them, metrics of
those that sites keep for evaluation; the noise is in it already. The step that the model takes is made of that here, or
at each site where its answer goes in clear.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fl import seeding
from fl.arrays import F32, Layout
from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.privacy.section import PrivacySection
from fl.privacy.terms import Terms
from fl.rounds import events
from fl.rounds.port import EVALUATION
from fl.secagg.parameters import thresholds

if TYPE_CHECKING:
    from fl.rounds.config import RunConfig
    from fl.rounds.state import RunState

EVALUATED = "evaluated"
"""In a masked sum: the records that a site evaluated on, as a share of those in its gradient."""

STILL = "still "
"""Likewise, before the place of a tensor: 1 if it travels and is not trained. What the sum has there is noise alone."""

BUDGET_SPENT = "budget_spent"
"""Code of the failure of a site whose owner's budget has no room."""


def terms_of(config: RunConfig) -> Terms | None:
    """The terms that sites are told, if the run is private."""
    if config.privacy is None:
        return None
    if config.measure:  # with masks one attempt may fail
        return config.privacy.question_terms(max(1, len(config.measure.models)) + bool(config.secagg))
    return config.privacy.terms(config.run.rounds)


def noisy_among(config: RunConfig, sites: int) -> int:
    """m: the sum of so many sites has ``√(sites / m)`` times the noise of a trusted centre."""
    assert config.privacy
    if config.privacy.mode != "distributed":
        return 1 if config.privacy.mode == "local" else sites
    assert config.secagg
    fraction, most = config.secagg.max_dropout_fraction, config.privacy.max_dropouts
    return thresholds(sites, max_dropout_fraction=fraction, most_dropouts=most).honest_survivors


def promise(tables: Mapping[str, Any]) -> str:
    """What a stored run file promises, in words; empty without ``[privacy]``."""
    if not (isinstance(tables.get("privacy"), Mapping) and "task" in tables):
        return ""
    try:
        section = load(PrivacySection, tables["privacy"], table="privacy")
        return (section.question_terms(1) if tables.get("measure") else section.terms(1)).in_words()
    except ConfigError:  # the table of an app of one's own, or of a later release
        return ""


def option(terms: Terms, run: str) -> dict[str, Any]:
    """What a request says of the terms: see ``fl.rounds.port.PRIVACY``."""
    return {"run": run, "terms": to_dict(terms)}


def epsilon_so_far(terms: Terms, state: RunState, number: int) -> float:
    """What the run has told about a record by the end of a round, at most: each attempt counts."""
    asked = Counter[int]()
    for before in range(1, number + 1):
        asked[terms.turn(before)] += len(state.round(before).opened)
    return round(terms.epsilon_after(min(max(asked.values(), default=0), terms.answers)), 6)


def paid(terms: Terms, state: RunState, opened: events.RoundOpened) -> events.PrivacyPaid:
    """The server's own count, for an attempt that was opened and has asked nobody yet."""
    epsilon = epsilon_so_far(terms, state, opened.round)
    return events.PrivacyPaid(round=opened.round, attempt=opened.attempt, rho=terms.cost.each, epsilon=epsilon)


def resting(terms: Terms | None, number: int, sites: Sequence[str]) -> dict[str, str]:
    """Where whole sites take turns: those whose turn a round is not. Their names decide, whoever else is online."""
    if not (terms and terms.turns and terms.protects == "site"):
        return {}
    others = (site for site in sites if seeding.derive(0, "turn", site) % terms.turns != terms.turn(number))
    return dict.fromkeys(others, "it is not its turn (privacy.rounds_each)")


def side_names(layout: Layout) -> tuple[str, ...]:
    """What is summed beside the vector, without noise: none of it hangs on what is in a record."""
    return (EVALUATED, *(f"{STILL}{place}" for place in range(len(layout.entries))))


def read(
    terms: Terms, layout: Layout, total: F32, num_examples: int, side: Mapping[str, float], learning_rate: float
) -> tuple[F32, dict[str, float]]:
    """What a sum with noise gives: the model's update, and metrics of the model before it.

    Args:
        terms: The run's.
        layout: The model's.
        total: The sum, shape ``(P + M,)``.
        num_examples: Records, patients or sites in it.
        side: Means of ``side_names``.
        learning_rate: Of the round; whole sites have trained with it already.
    """
    update_P = step(total[: layout.size], num_examples, -terms.clip if terms.protects == "site" else learning_rate)
    for place, part in enumerate(layout.split(update_P).values()):
        if side.get(f"{STILL}{place}", 0.0) > 0.5:
            part[...] = 0
    return update_P, metrics_of(terms, total[layout.size :], side.get(EVALUATED, 0.0) * num_examples)


def step(sum_P: F32, num_examples: int, learning_rate: float) -> F32:
    """One step down the mean gradient, shape ``(P,)``."""
    return (sum_P * (-learning_rate / num_examples)).astype(np.float32)


def metrics_of(terms: Terms, sum_M: F32, evaluated: float) -> dict[str, float]:
    """The means of metrics of the model that came, with their noise; none if nobody had records for them."""
    if evaluated < 0.5:
        return {}
    unit = math.sqrt(len(terms.metrics)) / evaluated
    return {
        EVALUATION + name: float(told) * unit * terms.limits[name]
        for name, told in zip(terms.metrics, sum_M, strict=True)
    }


def check_deployed(config: RunConfig) -> None:
    """Refuse what only a simulation does.

    Raises:
        ConfigError: If the server would add the noise.
    """
    if config.privacy and config.privacy.mode == "central":
        raise ConfigError(
            'privacy.mode "central" is for fl sim only: the server would see sums without noise',
            hint='mode = "distributed" and [secagg]: 1.3 times the noise with 10 sites',
        )


def check(config: RunConfig) -> None:
    """Refuse what does not go with ``[privacy]``.

    Raises:
        ConfigError: Naming the key, and what to write instead.
    """
    section, training, secagg = config.privacy, config.training, config.secagg
    assert section
    if section.mode == "distributed" and secagg is None:
        raise ConfigError(
            'privacy.mode "distributed" needs [secagg]',
            hint='add the table, or mode = "local": 3.2 times the noise with 10 sites',
        )
    one_step = "a record is bounded for one step a round"
    of_records: list[tuple[bool, str, str, str]] = [
        (training.epochs != 1, f"training.epochs is {training.epochs}, must be 1", one_step, "raise run.rounds"),
        (
            training.optimiser != "sgd",
            f"training.optimiser is {training.optimiser}, must be sgd",
            one_step,
            'strategy "fedadam" adapts steps at the centre',
        ),
        (bool(training.weight_decay), "training.weight_decay is set", one_step, "leave it out"),
        (
            training.max_batches is not None,
            "training.max_batches is set",
            "every record takes part in every round",
            "leave it out",
        ),
        (
            training.max_gradient_norm is not None,
            "training.max_gradient_norm is set",
            "each record's gradient is cut",
            "set privacy.clip",
        ),
        (
            bool(training.proximal_mu) or config.strategy["name"] == "fedprox",
            "fedprox is set",
            one_step,
            'strategy "fedavg" or "fedavgm"',
        ),
    ]
    question = config.measure.question if config.measure else None
    is_central, is_whole = section.mode == "central", section.protects == "site"
    refused = [
        *([] if is_whole or question else of_records),
        (
            training.class_weights is not None,
            "training.class_weights is set",
            "it hangs on how many records of a class there are",
            "leave it out",
        ),
        (
            is_central and secagg is not None,
            '[secagg] and mode "central" are set',
            "the server is trusted, or it is not",
            'leave out [secagg], or mode = "distributed"',
        ),
        (
            is_central and config.journal.keep_updates,
            'journal.keep_updates and mode "central" are set',
            "the updates have no noise",
            "leave it out",
        ),
        (
            is_central and bool(config.round.open_for_s),
            'round.open_for_s and mode "central" are set',
            "a sum is made at once",
            "leave it out",
        ),
        (
            config.evaluation.metrics is not None,
            "evaluation.metrics is set",
            "these are exact",
            "privacy.metric_limits names what is told with noise",
        ),
        (
            question == "vote",
            "a vote is asked for",
            "each site's yes or no is exact",
            "fl model evaluate answers with noise",
        ),
        (
            (is_whole or is_central) and question not in (None, "readiness"),
            "sites are asked about their data",
            "only records and patients are hidden there, by the sites' own noise",
            "evaluate at the centre: evaluation.centre_every",
        ),
        (config.round.work is not None, "round.work is set", one_step, "leave it out"),
        (bool(config.round.count_late), "round.count_late is set", "each answer is paid for", "leave it out"),
    ]
    if secagg:
        default = type(secagg)()
        for key in ("clip", "l2_clip", "weight_cap", "metrics", "profile"):
            words = "a private sum has its own bounds, weights and metrics"
            refused.append(
                (getattr(secagg, key) != getattr(default, key), f"secagg.{key} is set", words, "leave it out")
            )
    for is_set, what, why, hint in refused:
        if is_set:
            raise ConfigError(f"{what} with [privacy]: {why}", hint=hint)
