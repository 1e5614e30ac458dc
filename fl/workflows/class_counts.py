"""Counts the training examples of each class before round 1, so that all sites use the same class weights.

``fl.workflows.training`` calls it. With secure aggregation the counts are masked, and the server only sees their sum.
Metrics need only the number of classes. The counts are then left out, because two runs' totals could reveal a site's.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from fl.aggregation.aggregator import Aggregator, MetricSum
from fl.aggregation.exchange import Exchange
from fl.errors import RunError
from fl.journal import events
from fl.metrics import decisions, pooled
from fl.projects.script import is_script
from fl.protocol import metric_parts
from fl.protocol.operations import CountClasses
from fl.protocol.tags import Tag, has_tag
from fl.runfile import RunConfig
from fl.workflows.workflow import Runner

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

PURPOSE = "counting the classes"
_WEIGHTS_HINT = "write one weight for each class, such as class_weights = [1, 20], or leave the key out"


def are_needed(config: RunConfig) -> bool:
    """Return whether a run needs class counts: for class weights, masked per-class metrics or a threshold."""
    per_class = pooled.of_classes(config.evaluation.metrics or ())
    may_lack_two = config.evaluation.threshold_for and not pooled.class_count(config.task)
    return config.training.class_weights == "balanced" or bool((config.secagg and per_class) or may_lack_two)


def count(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> None:
    """Sum the class counts of all online sites, and journal the result.

    Raises:
        TooFewSitesError: If too few sites reply in each of ``round.attempts`` attempts.
        RunError: If balanced weights need a class whose count every site has suppressed, or that fewer than
            three sites contribute to.
    """
    aggregator = Aggregator(exchange, config, credentials, linger_s=config.round.rejoin_s)
    attempts = itertools.count(1)
    is_balanced = config.kind.has_rounds and config.training.class_weights == "balanced"
    operation = CountClasses(only_number=not is_balanced)
    is_of_script = is_script(config.task["name"])
    names = metric_parts.with_tally(pooled.CLASS_SUMS) if is_balanced and not is_of_script else pooled.CLASS_SUMS
    # A run may finish with fewer sites than a round needs.
    needed = exchange.minimum if exchange.journal.state.committed_rounds or config.measure else None

    def attempt(sites: Sequence[str]) -> MetricSum:
        return aggregator.sum_metrics(operation, sites, label="classes", names=names, attempt=next(attempts))

    total = Runner(aggregator, "classes").retry(
        PURPOSE,
        lambda: exchange.await_sites(PURPOSE, needed=needed),
        attempt,
        await_hours=False,
        hint="the journal records each site's error",
    )
    if cause := total.absent.get(metric_parts.CLASSES):
        raise RunError(
            f'training.class_weights is "balanced", but a class cannot be counted: {cause}',
            hint=_WEIGHTS_HINT,
            key="training.class_weights",
        )
    sums = dict(total.sums)
    weight = round(sums.pop(pooled.KNOWS_OUTPUTS, 0)) if is_of_script else total.num_examples
    num_classes = round(sums.get(pooled.OUTPUTS, 0) / max(1, weight))
    counts = tuple(round(sums.get(pooled.class_sum_name(label), 0)) for label in range(num_classes))
    if is_balanced:
        _check_balanced(counts, exchange.journal.state.data_warnings)
    if config.evaluation.threshold_for and num_classes != 2:
        problem = f"{decisions.TWO_CLASSES}, but its evaluation shows {num_classes or 'none'}"
        raise RunError(problem, hint="leave evaluation.threshold_for out", key="evaluation.threshold_for")
    num_examples = total.num_examples if is_balanced else 0
    exchange.journal.append(events.ClassesCounted(sites=total.num_sites, num_examples=num_examples, counts=counts))
    if any(counts):  # otherwise only their number is known
        log.info("classes: %s", ", ".join(map(str, counts)))


def _check_balanced(counts: Sequence[int], site_warnings: Mapping[str, Sequence[str]]) -> None:
    """Refuse to balance the classes if the sites suppress all counts of one, which would then keep the weight 1."""
    is_suppressed = any(has_tag(text, Tag.MERGED_CLASSES) for texts in site_warnings.values() for text in texts)
    if is_suppressed and any(counts) and not all(counts):
        raise RunError(
            f'training.class_weights is "balanced", but class {list(counts).index(0)} (counting from 0) cannot be '
            "counted: no site has as many examples of it as its data.min_cell",
            hint=_WEIGHTS_HINT,
            key="training.class_weights",
        )
