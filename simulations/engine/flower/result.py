"""The return type of ``simulate_app``, in its own module so that importing it does not import Flower."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from flwr.app import RecordDict


@dataclasses.dataclass(frozen=True, slots=True)
class AppResult:
    """The result of a simulated Flower app.

    Attributes:
        state: The final ``state`` of the ServerApp's context.
        seconds: Run time, excluding loading.
        answered: Number of messages that nodes replied to.
        errors: Reasons of error replies and expired messages, by partition. With Ray, neither this nor ``answered`` is
            available; see Flower's log.
        journal: The journal's directory, if one was requested.
    """

    state: RecordDict
    seconds: float
    answered: int = 0
    errors: Mapping[int, Sequence[str]] = dataclasses.field(default_factory=dict)
    journal: Path | None = None

    @property
    def metrics(self) -> dict[str, Any]:
        """The metrics in ``state``, as ``{"record.key": value}``."""
        return {
            f"{name}.{key}": value
            for name, record in self.state.metric_records.items()
            for key, value in record.items()
        }
