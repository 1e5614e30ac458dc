"""The last and best value of a run's metrics, and the choice of the metrics that a list of runs shows.

A metric's *key* is ``place/name``, such as ``sites/accuracy``. The name may itself contain a slash.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Collection, Iterable

from fl.metrics import APPROXIMATE_AUROC, direction_of, main_metric
from fl.report import formatting

PLACES = ("sites", "centre", "training")
"""Where a metric is measured, in order of preference: evaluations first."""

MAX_KEY_METRICS = 4
"""Number of metric columns that a list has by default."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MetricValues:
    """One metric of a run, over its rounds."""

    last: float | None
    """``None`` if it is not finite."""
    last_round: int
    best: float | None
    """The best finite value in the sense of ``best_end``; ``None`` if there is none, or the direction is unknown."""
    is_undefined: bool = False
    """Whether a value is missing because the evaluation set does not define it, and not because the model diverged."""
    direction: str | None = None
    """``higher`` or ``lower``, if it is built in or the run declares which is better."""

    def text(self, key: str, value: str) -> str:
        """Format the ``last`` or ``best`` value of the metric ``key``."""
        number = self.best if value == "best" else self.last
        if number is not None:
            return formatting.metric(name_of(key), number)
        if self.last is not None:  # the direction is unknown, or only a Flower app's initial model was evaluated
            return formatting.NOTHING
        return formatting.UNDEFINED if self.is_undefined else formatting.NOT_FINITE


def name_of(key: str) -> str:
    """Return a metric's name without its place."""
    return key.partition("/")[2]


def best_end(key: str, *, direction: str | None = None) -> str | None:
    """Return whether a metric's best value is at the ``higher`` or ``lower`` end; ``None`` if that is unknown.

    The privacy loss accumulates, so its highest value is reported.
    """
    return "higher" if name_of(key) == "epsilon" else direction or direction_of(name_of(key))


def finite(value: float | None) -> float | None:
    """Replace a value that is not finite by ``None``."""
    return value if value is not None and math.isfinite(value) else None


def resolve(metric: str, keys: Collection[str]) -> str | None:
    """Return the key that a user means by a key or by a name alone.

    Example:
        >>> resolve("loss", ["training/loss", "centre/loss"]), resolve("f1", ["sites/loss"])
        ('centre/loss', None)
    """
    return next((key for key in (metric, *(f"{place}/{metric}" for place in PLACES)) if key in keys), None)


def display_order(key: str) -> tuple[bool, int, bool, str]:
    """Sort key for metrics: evaluations before training, scores before losses, and the privacy loss last."""
    place, _, name = key.partition("/")
    is_cost = direction_of(name) == "lower"
    return name == "epsilon", PLACES.index(place) if place in PLACES else len(PLACES), is_cost, name


def key_metrics(runs: Iterable[Collection[str]]) -> list[str]:
    """Choose the default columns of a list from the keys of each run: the most common main metrics.

    Example:
        >>> key_metrics([["training/loss", "sites/loss", "sites/accuracy"], ["sites/eval_acc", "sites/seconds"]])
        ['sites/accuracy', 'sites/eval_acc', 'sites/loss']
    """
    counts = Counter[str]()
    for keys, num_runs in Counter(map(tuple, runs)).items():  # most runs have the same keys
        counts.update(dict.fromkeys(_main_keys(keys), num_runs))
    chosen = sorted(counts, key=lambda key: (-counts[key], display_order(key)))[:MAX_KEY_METRICS]
    return sorted(chosen, key=display_order)


def _main_keys(keys: Collection[str]) -> list[str]:
    """Return a run's main metrics at its preferred place, and its privacy loss."""
    privacy = [key for key in keys if name_of(key) == "epsilon"][:1]
    for place in PLACES:
        if names := sorted(name_of(key) for key in keys if key.startswith(f"{place}/") and key not in privacy):
            auroc = "auroc" if "auroc" in names else APPROXIMATE_AUROC
            main = {main_metric("accuracy", names), main_metric("loss", names), auroc, "r2"}
            return [f"{place}/{name}" for name in [name for name in names if name in main] or names[:2]] + privacy
    return privacy
