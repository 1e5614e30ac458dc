"""A model's operating point: the threshold from which it predicts the second of two classes.

The threshold applies to a *score*: the log odds of the second class, or a script's own score of any scale.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from typing import Literal

import numpy as np

from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.metrics import decisions, pooled

HEADER = "fedfleet.operating_point"
"""Key in the header of a model's file; its value is JSON."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OperatingPoint:
    """A threshold, and how it was chosen.

    Attributes:
        threshold: A score of at least this is positive.
        probability: The same as a probability; ``None`` if the scores are no log odds.
        metric: The proportion for which it was chosen; ``None`` if it came with a model from elsewhere.
        target: The value that the run file asked for.
        achieved: The value on the validation sets; ``None`` if the sites withhold it.
    """

    threshold: float
    probability: float | None = None
    metric: Literal["sensitivity", "specificity"] | None = None
    target: float | None = None
    achieved: float | None = None

    def __post_init__(self) -> None:
        if not math.isfinite(self.threshold):
            raise ConfigError("the model's threshold is not finite", public=True)

    @classmethod
    def chosen(cls, threshold: float, metric: str, target: float, span: float, *, is_log_odds: bool) -> OperatingPoint:
        """Return the point of a threshold that was read for a target, from scores whose range is ``span``."""
        threshold = decisions.with_margin(metric, threshold, span, is_log_odds=is_log_odds)
        point = load(cls, {"threshold": threshold, "metric": metric, "target": target})
        return dataclasses.replace(
            point, probability=float(pooled.risks_of(np.array(threshold))) if is_log_odds else None
        )

    def as_header(self) -> dict[str, str]:
        """Return the header field that stores it in a model file."""
        return {HEADER: json.dumps(to_dict(self), sort_keys=True)}


def of_header(metadata: Mapping[str, str]) -> OperatingPoint | None:
    """Return the operating point in a model file's header, if it has one.

    Raises:
        ConfigError: If it is malformed.
    """
    if HEADER not in metadata:
        return None
    try:
        fields = dict(json.loads(metadata[HEADER]))
    except (ValueError, TypeError, RecursionError):
        raise ConfigError(f"{HEADER} in the model's header is invalid", hint="fl model download") from None
    return load(OperatingPoint, fields, table=HEADER)
