"""Raises ``secagg.weight_cap`` to the sites' masked total of rows, so that masking changes no site's weight.

The total is the only bound on the largest site that the centre can learn. A higher cap leaves each site fewer
quantisation steps, so the run keeps its own cap if the rounding would become noticeable.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from fl import seeding
from fl.aggregation import _clipping, cohort
from fl.aggregation.aggregator import Aggregator
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.config import share_or_count
from fl.errors import TooFewSitesError
from fl.queries.row_count import ROUNDING, RowCount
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
    aggregator.label = "weight cap"
    aggregator._is_optional = True
    query = RowCount()
    kept = f"secagg.weight_cap stays {section.weight_cap}"
    try:
        total = aggregator.sum(query, asked, None, {})
    except TooFewSitesError as err:
        exchange.warn(
            f"{kept}, because the rows could not be counted: {err.message}; set it to the largest site's size"
        )
        return 0
    if refusals := {site: reason for site, reason in total.excluded.items() if site in aggregator.refusals}:
        exchange.warn(f"the count of rows for secagg.weight_cap omits sites that refused it{list_reasons(refusals)}")

    num_counted = len(total.survivors)
    cap = query.read(total.vector_P)["rows"] + ROUNDING * num_counted  # each site rounds down
    if cap <= section.weight_cap:
        return 0
    cohort_size = max(MIN_SITES, min(len(online), share_or_count(config.round.cohort, len(online))))
    if cap > 2**31 or _rounding_noise(section, cohort_size, num_counted) > _clipping.NEGLIGIBLE_NOISE:
        exchange.warn(
            f"{kept}, because the sites' total of about {cap:,} rows would round updates too coarsely; "
            "set it to the largest site's size"
        )
        return 0
    log.info("secagg.weight_cap is raised to %d", cap)
    return int(cap)


def _rounding_noise(section: SecAggSection, cohort_size: int, num_counted: int) -> float:
    """Estimate the rounding error of a mean update, if the weights of ``num_counted`` sites add up to 1."""
    ring = profile_named(section.profile)
    max_quantised = ring.q_max(min(cohort_size, ring.max_sites))  # the first round refuses a larger cohort
    return _clipping.rounding_noise(section.clip, cohort_size, max_quantised * cohort_size / num_counted)
