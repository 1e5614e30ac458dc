"""The fraction of its request that a task has done. Only the runner's task processes have a receiver for it."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator

from fl.errors import TaskError

ROUNDING_ERROR = 1e-4
"""A sum of floats may end slightly above 1, which must not fail a finished training."""


@dataclasses.dataclass(slots=True)
class _Receiver:
    send: Callable[[int], None]
    start: float = 0.0
    width: float = 1.0
    percent: int | None = None


receivers: list[_Receiver] = []  # not a context variable, because a task may report from any thread


def report_progress(fraction: float) -> None:
    """Report how much of the current request is done, from a task's ``fit`` or ``evaluate``.

    The run's status shows the highest value in tenths. It stays at the site with secure aggregation or differential
    privacy, and in a Flower app. In a simulation or a plain script, the value is only checked. The call is cheap
    enough for every batch.

    Args:
        fraction: From 0 to 1.

    Raises:
        TaskError: If ``fraction`` is not a number from 0 to 1.

    Example:
        >>> for epoch in range(5):
        ...     report_progress((epoch + 1) / 5)
    """
    try:
        value = math.nan if isinstance(fraction, str | bytes | bool) else float(fraction)
    except (TypeError, ValueError, RuntimeError, OverflowError):
        value = math.nan
    if not -ROUNDING_ERROR <= value <= 1 + ROUNDING_ERROR:
        problem = "fl.report_progress needs a number from 0 to 1"
        hint = "pass the steps done divided by all steps"
        raise TaskError(f"{problem}, but got {fraction!r:.60}", hint=hint, public=f"{problem}; {hint}")
    for receiver in receivers:
        percent = int(100 * (receiver.start + receiver.width * value + ROUNDING_ERROR))
        if percent != receiver.percent:
            receiver.percent = percent
            receiver.send(percent)


@contextlib.contextmanager
def sent_to(send: Callable[[int], None]) -> Iterator[None]:
    """Call ``send`` with each new percentage that is reported during the block."""
    receivers.append(_Receiver(send))
    try:
        yield
    finally:
        receivers.pop()


@contextlib.contextmanager
def part(start: float, stop: float) -> Iterator[None]:
    """Map the fractions that are reported during the block to this part of the request. Parts do not nest."""
    _set_part(start, stop)
    try:
        yield
    finally:
        _set_part(0.0, 1.0)


def _set_part(start: float, stop: float) -> None:
    for receiver in receivers:
        receiver.start = start
        receiver.width = stop - start
