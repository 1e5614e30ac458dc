"""The ``[personalisation]`` table."""

from __future__ import annotations

import dataclasses
from typing import ClassVar, Literal

from fl.config.bounds import NonNegative, Positive, PositiveInt, check_bounds
from fl.errors import ConfigError

MAX_PATTERNS, MAX_PATTERN_CHARS = 100, 200

METHODS_BY_KEY = {
    "local_layers": ("fedper",),
    "ditto_lambda": ("ditto",),
    "epochs": ("ditto", "finetune"),
    "learning_rate": ("ditto", "finetune"),
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PersonalisationConfig:
    """The ``[personalisation]`` table: each site gets a model of its own, which never leaves the site."""

    TABLE: ClassVar[str] = "personalisation"

    method: Literal["fedbn", "fedper", "ditto", "finetune"]
    """``fedbn`` keeps the normalisation layers local, and ``fedper`` keeps ``local_layers`` local. ``ditto`` trains a
    second model at each site, regularised towards the global one. ``finetune`` trains the final model at each site.
    ``none`` turns the table off, for example in a sweep."""

    local_layers: tuple[str, ...] | None = None
    """For ``fedper``: the layers or tensors to keep local, as names or glob patterns of ``state_dict()`` keys, such as
    ``["head", "blocks.11.*"]``. Unset: the model's last layer with a trainable parameter."""

    ditto_lambda: NonNegative | None = None
    """For ``ditto``: the weight λ of the term that pulls a site's model towards the global one. Unset: 0.1."""

    epochs: PositiveInt | None = None
    """For ``ditto``: epochs of the personalised model per round. For ``finetune``: epochs in total. Unset:
    ``training.epochs``."""

    learning_rate: Positive | None = None
    """For ``ditto`` and ``finetune``: the personalised model's learning rate. Unset: ``training.learning_rate``, which
    ``ditto`` takes from the schedule. It is required with ``[privacy]``."""

    def __post_init__(self) -> None:
        for key, methods in METHODS_BY_KEY.items():
            if getattr(self, key) is not None and self.method not in methods:
                raise ConfigError(
                    f"personalisation.{key} is set, but the method {self.method} does not use it",
                    hint=f'leave it out, or set method = "{methods[0]}"',
                )
        check_bounds(self, "personalisation.")
        if (patterns := self.local_layers) is not None and not (
            0 < len(patterns) <= MAX_PATTERNS and all(0 < len(pattern) <= MAX_PATTERN_CHARS for pattern in patterns)
        ):
            raise ConfigError(
                f"personalisation.local_layers needs 1 to {MAX_PATTERNS} names of 1 to {MAX_PATTERN_CHARS} characters",
                hint="leave it out to keep the last layer local",
            )

    @property
    def has_local_tensors(self) -> bool:
        """Whether the method keeps a part of the model at the sites, so that the global model is incomplete."""
        return self.method in ("fedbn", "fedper")
