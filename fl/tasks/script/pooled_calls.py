"""A script's calls of ``fedfleet_script.pooled``, as its site and the centre describe them to each other.

Shape letters: N rows, V values of a column (several for each row of windows), C columns.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, Protocol, runtime_checkable

from fl.arrays import F64, I64
from fl.config import load
from fl.data import people_counts
from fl.errors import ConfigError, FLError
from fl.tasks.interface.site import Site
from fl.tasks.script.supplied.fedfleet_script import MAX_POOLED_COLUMNS, POOLED_NAME, STATISTICS

REPORT_KEY = "pooled"
"""The key of a script's next call, and of the earlier calls' labels, in the report of a data check."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Argument:
    """The array of one statistic.

    Attributes:
        statistic: Its keyword.
        shape: That of a value for each column, so that it broadcasts against the array.
        digest: Of the names of its columns and of its classes, which may come from the records; empty without any.
        source: The first statistic of the call that has the same array.
        num_classes: For ``counts``.
    """

    statistic: str
    shape: tuple[int, ...]
    digest: str
    source: str
    num_classes: int = 0

    @property
    def num_columns(self) -> int:
        """C."""
        return math.prod(self.shape)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """What a call asks for, which must be the same at all sites.

    Attributes:
        name: The first argument.
        arrays: One for each statistic.
        q: The shares of ``quantiles``.
        has_q_axis: Whether the script has passed them as a sequence.
        is_grouped: Whether a person can have several values in a column.
    """

    name: str
    arrays: tuple[Argument, ...]
    q: tuple[float, ...] = ()
    has_q_axis: bool = False
    is_grouped: bool = False

    def __post_init__(self) -> None:
        is_valid = (
            POOLED_NAME.fullmatch(self.name)
            and 0 < len(self.arrays) == len(self.arguments)
            and self.arguments.keys() <= set(STATISTICS)
            and all(map(self._is_valid, self.arguments))
            and bool(self.q) == ("quantiles" in self.arguments)
            and all(0 < share < 1 for share in self.q)
        )
        if not is_valid:
            raise ConfigError("the description of a call of pooled is invalid", public=True)

    def _is_valid(self, statistic: str) -> bool:
        argument = self.arguments[statistic]
        source = self.arguments.get(argument.source)
        return (
            source == dataclasses.replace(argument, statistic=argument.source)
            and min(argument.shape, default=1) >= 1
            and argument.num_columns * max(1, argument.num_classes) <= MAX_POOLED_COLUMNS
            and (argument.num_classes > 0 if statistic == "counts" else argument.num_classes == 0)
        )

    @property
    def arguments(self) -> dict[str, Argument]:
        """The arrays by statistic."""
        return {argument.statistic: argument for argument in self.arrays}

    @property
    def sources(self) -> list[str]:
        """The statistics that stand for the call's distinct arrays."""
        return sorted({argument.source for argument in self.arguments.values()})

    def shares(self, source: str) -> tuple[float, ...]:
        """Return the quantiles that the call needs of an array."""
        by_statistic = {"median": (0.5,), "quantiles": self.q}
        users = [statistic for statistic, argument in self.arguments.items() if argument.source == source]
        return tuple(share for statistic in users for share in by_statistic.get(statistic, ()))


def call_of(fields: object) -> Call | None:
    """Parse an untrusted description; ``None`` if it is invalid."""
    try:
        return load(Call, fields, table="pooled") if isinstance(fields, dict) else None
    except (FLError, TypeError, ValueError, AttributeError):
        return None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CallData:
    """A call's records, which stay at the site.

    Attributes:
        people_N: The person of each row, from 0. Without ``groups``, each row is one.
        has_groups: Whether the script has passed ``groups``.
        values: The distinct arrays by ``Argument.source``, shape ``(C, V)``. A class is its index in the list.
    """

    people_N: I64
    has_groups: bool
    values: Mapping[str, F64]

    @property
    def num_people(self) -> int | None:
        """The number of groups, if the script names any."""
        return people_counts.distinct(self.people_N) if self.has_groups else None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far a script gets with the values that the run has so far.

    Attributes:
        call: The first call without values; ``None`` if the script reaches its loop.
        data: That call's records.
        labels: The names of columns and classes, for the earlier calls whose digests are the run's.
    """

    call: Call | None = None
    data: CallData | None = None
    labels: Mapping[str, Any] = dataclasses.field(default_factory=dict)


@runtime_checkable
class Pooling(Protocol):
    """A task that may call ``pooled``."""

    def pooling_progress(self, site: Site) -> Progress:
        """Run the script up to its first call without values, or else up to its loop."""
