"""A gate: the thresholds that a model must meet, from ``gate.toml`` or a pipeline. ``server.gates`` checks them."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from fl.config import load, to_dict
from fl.config.bounds import ShareOrCount, check_bounds
from fl.config.toml import read_toml
from fl.errors import ConfigError
from fl.metrics.thresholds import Bound, bounds_of

AS_TRAINED = "as_trained"

_INTERVAL = "interval"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Votes:
    """The ``[votes]`` table."""

    at_least: ShareOrCount
    """Sites that must vote yes: a fraction of those selected (``0.75``) or a count (``3``)."""

    def __post_init__(self) -> None:
        check_bounds(self, "votes.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Gate:
    """``gate.toml``: thresholds per metric."""

    sites: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Thresholds on metrics pooled over all sites' examples. With ``interval = true``, the metric's whole 95 %
    confidence interval must meet its threshold."""

    worst_site: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Thresholds at the site where the metric is worst."""

    against: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Thresholds on the pooled metric minus that of the baseline model. Without a baseline they are skipped. With
    ``interval = true``, the whole 95 % confidence interval of the paired difference must meet the threshold."""

    centre: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Thresholds on the centralised evaluation of the model's run."""

    votes: Votes | None = None
    """How many owners must accept the model."""

    min_sites: ShareOrCount | None = None
    """Selected sites that the evaluation and the vote must include: a fraction (``0.75``) or a count (``3``).

    Unset: ``worst_site`` needs all of them, pooled metrics need the quorum of the model's run, and an offline site's
    vote counts as no.
    """

    assume_unchanged_data: bool | None = None
    """States that no change of the sites' data has moved the split, where no fingerprint can show that. A change that
    a fingerprint does show still fails the gate."""

    secagg: bool | Literal["as_trained"] | None = None
    """Whether the evaluation and the vote use secure aggregation; ``worst_site`` needs ``false``. Unset: they do,
    unless the model's run has ``secagg = false``. ``"as_trained"``: only if that run was masked."""

    def __post_init__(self) -> None:
        check_bounds(self)
        if self.min_sites is not None and not (self.sites or self.worst_site or self.against or self.votes):
            raise ConfigError(
                "min_sites is set, but no threshold of the gate asks the sites",
                hint="leave it out",
                code="conflict",
                key="min_sites",
            )

    def bounds(self) -> Iterator[tuple[str, str, Bound]]:
        """Yield the table, metric and bound of each threshold.

        Raises:
            ConfigError: If a threshold is invalid.
        """
        for table in ("sites", "worst_site", "against", "centre"):
            entries = {name: _without_interval(table, name, entry) for name, entry in getattr(self, table).items()}
            for name, bound in bounds_of(entries, table).items():
                yield table, name, bound

    def needs_interval(self, table: str, name: str | None = None) -> bool:
        """Whether a metric's threshold, or any of a table, applies to a confidence interval."""
        entries = getattr(self, table)
        return any(entries[key].get(_INTERVAL) for key in entries if name in (None, key))

    @classmethod
    def from_dict(cls, values: Mapping[str, Any], *, source: str = "the gate") -> Gate:
        """Validate a gate's tables. ``source`` names them in the error for an empty gate.

        Raises:
            ConfigError: If a table is unknown, a threshold is invalid, or there is no threshold.
        """
        gate = load(cls, values)
        if not list(gate.bounds()) and not gate.votes:
            raise ConfigError(f"{source} sets no threshold", hint="[sites.accuracy]\nat_least = 0.9")
        return gate

    @classmethod
    def from_file(cls, path: Path) -> Gate:
        """Load a gate file.

        Raises:
            ConfigError: If the file is missing, is not valid TOML, or fails the checks of ``from_dict``.
        """
        return cls.from_dict(read_toml(path), source=str(path))

    def to_dict(self) -> dict[str, Any]:
        """Convert the tables that are set to plain data; the inverse of ``from_dict``."""
        return {name: table for name, table in to_dict(self).items() if table or name == "secagg"}


def _without_interval(table: str, name: str, entry: Any) -> Any:
    """Return a threshold's bounds alone; raises ``ConfigError`` if its key ``interval`` is invalid."""
    if not (isinstance(entry, Mapping) and _INTERVAL in entry):
        return entry
    key = f"{table}.{name}.{_INTERVAL}"
    if not isinstance(entry[_INTERVAL], bool):
        raise ConfigError(f"{key} is {entry[_INTERVAL]!r}, must be true or false", code="invalid_value", key=key)
    if table not in ("sites", "against"):
        hint = "set it under [sites] or [against]"
        raise ConfigError(f"{key} is set, but only pooled metrics have intervals", hint=hint, code="conflict", key=key)
    return {other: value for other, value in entry.items() if other != _INTERVAL}
