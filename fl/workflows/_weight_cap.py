"""Raises ``secagg.weight_cap`` to the sites' masked total of rows, so that masking changes no site's weight.

The total is the only bound on the largest site that the centre can learn. A higher cap leaves each site fewer
quantisation steps, so the run keeps its own cap if the rounding would become noticeable.

Like the class counts, the sum is part of the training. As a query, it would spend the owners' daily limit, and their
differencing check would then refuse other studies' cohorts.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from fl import seeding
from fl.aggregation import _clipping, cohort
from fl.aggregation.aggregator import Aggregator
from fl.aggregation.exchange import Exchange
from fl.config import share_or_count
from fl.errors import TooFewSitesError
from fl.protocol.operations import CountClasses
from fl.runfile import RunConfig, SecAggSection
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import profile_named

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

MAX_SITES = 50
"""A larger federation is sampled. One site rarely exceeds the total of so many, and a round warns if it does."""


def choose(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> int:
    """Return the cap that replaces ``secagg.weight_cap``, or 0 to keep it."""
    section = config.secagg
    if not (section and section.count_rows and section.weight_cap) or config.privacy:
        return 0

    online = exchange.await_sites("counting the rows")
    seed = seeding.derive(config.run.seed, "weight cap")
    asked = sorted(cohort.draw(online, min(MAX_SITES, len(online)), seed=seed))
    aggregator = Aggregator(exchange, config, credentials, linger_s=config.round.linger_s)
    aggregator._is_optional = True
    kept = f"secagg.weight_cap stays {section.weight_cap}"
    try:
        total = aggregator.sum_metrics(CountClasses(only_weight=True), asked, label="weights", names=(), attempt=1)
    except TooFewSitesError as err:
        exchange.warn(
            f"{kept}, because the rows could not be counted: {err.message}; set it to the largest site's size"
        )
        return 0
    num_counted = total.num_sites
    if num_counted < len(asked):
        exchange.warn(f"the count for secagg.weight_cap omits {len(asked) - num_counted} of {len(asked)} sites")

    cap = total.num_examples
    if cap <= section.weight_cap:
        return 0
    cohort_size = max(MIN_SITES, min(len(online), share_or_count(config.round.cohort, len(online))))
    if cap > 2**31 or _rounding_noise(section, cohort_size, num_counted) > _clipping.NEGLIGIBLE_NOISE:
        exchange.warn(
            f"{kept}, because the sites' total, at most {cap:,}, would round updates too coarsely; "
            "set it to the largest site's size"
        )
        return 0
    log.info("secagg.weight_cap is raised to %d", cap)
    return cap


def _rounding_noise(section: SecAggSection, cohort_size: int, num_counted: int) -> float:
    """Estimate the rounding error of a mean update, if the weights of ``num_counted`` sites add up to 1/2."""
    ring = profile_named(section.profile)
    max_quantised = ring.q_max(min(cohort_size, ring.max_sites))  # the first round refuses a larger cohort
    return _clipping.rounding_noise(section.clip, cohort_size, max_quantised * cohort_size / num_counted / 2)
