"""Replaces ``secagg.weight_cap`` with the sites' masked total of rows, so that masking changes no site's weight.

The total is the only bound on the largest site that the centre can learn. A site that was not counted and exceeds it
declines a round; see ``fl.aggregation.declines``.

Like the class counts, the sum is part of the training. As a query, it would spend the owners' daily limit, and their
differencing check would then hold other studies' cohorts. It needs no such check, because a round's total is exact.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING

from fl import seeding
from fl.aggregation import cohort, weight_cap
from fl.aggregation.aggregator import Aggregator, MetricSum
from fl.aggregation.exchange import Exchange
from fl.config import share_or_count
from fl.protocol.operations import CountClasses
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.workflows.workflow import Runner

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

PURPOSE = "counting the rows for secagg.weight_cap"
MAX_SITES = 50
"""A larger federation is sampled. One site rarely exceeds the total of so many."""


def choose(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> int:
    """Return the cap that replaces ``secagg.weight_cap``, or 0 to keep it.

    Raises:
        TooFewSitesError: If too few sites answer in each of ``round.attempts`` attempts.
        RunError: If the cap would round the updates coarsely.
    """
    section = config.secagg
    if not (section and section.count_rows and section.weight_cap) or config.privacy:
        return 0

    aggregator = Aggregator(exchange, config, credentials, linger_s=config.round.linger_s)
    aggregator.is_optional = True
    attempts = itertools.count(1)
    num_online = 0

    def draw() -> Sequence[str]:
        nonlocal num_online
        online = exchange.await_sites("counting the rows")
        num_online = len(online)
        seed = seeding.derive(config.run.seed, "weight cap")
        return sorted(cohort.draw(online, min(MAX_SITES, num_online), seed=seed))

    def count(sites: Sequence[str]) -> MetricSum:
        operation = CountClasses(only_weight=True)
        return aggregator.sum_metrics(operation, sites, label="weights", names=(), attempt=next(attempts))

    total = Runner(aggregator, "weights").retry(PURPOSE, draw, count, await_hours=False, hint=weight_cap.HINT)
    cohort_size = max(MIN_SITES, min(num_online, share_or_count(config.round.cohort, num_online)))
    cap = weight_cap.of_total(section, total.num_examples, num_counted=total.num_sites, cohort_size=cohort_size)
    log.info("secagg.weight_cap is %d", cap)
    return cap
