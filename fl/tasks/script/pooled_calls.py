"""A script's calls of ``fedfleet_script.pooled``, as its site and the centre describe them to each other.

Shape letters: N rows, V values of a column (several for each row of windows), C columns.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import math
from collections.abc import Mapping
from typing import Any, Protocol, runtime_checkable

from fl.arrays import F64, I64
from fl.config import load, to_dict
from fl.data import people_counts
from fl.errors import ConfigError, FLError
from fl.tasks.interface.site import Site
from fl.tasks.script.supplied.fedfleet_script import MAX_POOLED_COLUMNS, POOLED_NAME, STATISTICS

REPORT_KEY = "pooled"
"""In the report of a data check: the script waits in a call for which the run has no values."""

ASPECTS = ("name", "statistics", "columns", "classes")
"""What the sites compare of a call, one digest for each."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Argument:
    """The array of one statistic.

    Attributes:
        statistic: Its keyword.
        shape: That of a value for each column, so that it broadcasts against the array.
        digest: Of the names of its columns and of its classes; empty without any.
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
    """What a call asks for. Any of it may come from the records, so it leaves a site only if all have the same.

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
class WaitingCall:
    """A script's first call for which the run has no values.

    Attributes:
        call: What it asks for.
        labels: The names of its columns and classes.
        data: Its records.
    """

    call: Call
    labels: Mapping[str, Any]
    data: CallData

    def digests(self) -> list[bytes]:
        """Return one for each of ``ASPECTS``. The last covers all that describes the call."""
        call = self.call
        sources = [(argument.statistic, argument.source) for argument in call.arrays]
        statistics = [sources, call.q, call.has_q_axis, call.is_grouped]
        columns = [[argument.shape for argument in call.arrays], self.labels.get("columns")]
        aspects = zip(ASPECTS, [call.name, statistics, columns, [to_dict(call), self.labels]], strict=True)
        return [hashlib.sha256(json.dumps(aspect, sort_keys=True).encode()).digest() for aspect in aspects]


@runtime_checkable
class Pooling(Protocol):
    """A task that may call ``pooled``."""

    def waiting_call(self, site: Site) -> WaitingCall | None:
        """Run the script up to its first call without values; ``None`` if it reaches its loop."""
