"""``HOME/serving/overview.json``: what the site serves, for its owner. The link writes it, and commands read it."""

from __future__ import annotations

import dataclasses
import json

from edge.home import Home
from edge.serving.rollout import Event
from fl.config import load
from fl.errors import ConfigError
from fl.link.serving_report import ServedModel

FILE = "overview.json"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FeatureOverview:
    """The drift of one feature.

    Attributes:
        name: The input's name, or ``score``.
        baseline_rows: Rows in its baseline so far.
        psi: The PSI of the last complete window; ``None`` before the first.
    """

    name: str
    baseline_rows: int
    psi: float | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelOverview:
    """One model.

    Attributes:
        served: Its versions and metrics, whether or not the centre receives the metrics.
        candidate: The version that is loading or in shadow mode; 0 for none.
        features: The features of the active version.
        events: The most recent transitions.
    """

    served: ServedModel
    candidate: int = 0
    features: tuple[FeatureOverview, ...] = ()
    events: tuple[Event, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Overview:
    """The models that the policy allows, and the number of model servers that answer."""

    models: tuple[ModelOverview, ...] = ()
    servers: int = 0


def read(home: Home) -> Overview:
    """Return the overview; it is empty if the link has written none."""
    try:
        return load(Overview, json.loads((home.serving / FILE).read_bytes()))
    except (OSError, ValueError, TypeError, AttributeError, ConfigError):
        return Overview()
