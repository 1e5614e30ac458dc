"""Warnings about a site's data that is readable but probably misread, such as -999 in a column of ages.

A task calls ``warn`` while it reads its data. Its caller collects the warnings: ``fl data inspect`` prints
the full messages at the site, and a run sends only their public form to the centre. A suspicion is a warning; for a
proven fault, the task calls ``refuse``.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import functools
import logging
from collections.abc import Iterator

from fl.errors import FaultError

log = logging.getLogger(__name__)

NO_ACCURACY = "the model's outputs have no accuracy; set privacy.metric_limits = { clipped_loss = 5.0 }"
"""Tells the centre that a private sum has zeros for the accuracy. It depends on the task, and not on any record."""

RESTARTS_KEEP = (
    "with [privacy], the script's optimiser and scheduler start afresh in each round; "
    'to vary the rate, read setting("learning_rate") in the loop, and set training.schedule'
)
"""It depends on the script's code, and not on any record."""


@dataclasses.dataclass(frozen=True, slots=True)
class DataWarning:
    """One warning, in a full form for the site and a redacted form for the centre."""

    message: str
    """For the site's owner; may quote values and paths."""

    public: str
    """For the centre; names only columns and settings of the run file."""


active_collectors: contextvars.ContextVar[tuple[list[DataWarning], ...]] = contextvars.ContextVar(
    "collectors", default=()
)
_hides_records: contextvars.ContextVar[bool] = contextvars.ContextVar("hides records", default=False)


def warn(message: str, *, public: str) -> None:
    """Report suspicious data without stopping the run.

    Args:
        message: The finding and the setting that fixes it. It stays at the site.
        public: The same without any value, count, row number or file name. It is sent to the centre.
    """
    warning, collectors = DataWarning(message, public), active_collectors.get()
    for found in collectors:
        if warning not in found:
            found.append(warning)
    if not collectors:
        log_once(message)


def refuse(message: str, *, public: str, hint: str, key: str | None = None) -> None:
    """End the run because of a proven fault in the records. Where they are hidden, only tell the owner, and return.

    Args:
        message: The finding. It stays at the site, and may quote values and paths.
        public: The kind of fault, without any value, count, row number or file name. It is sent to the centre.
        hint: The key or change that settles it. It is sent too.
        key: The dotted key that the hint names.

    Raises:
        FaultError: Unless ``hides_records``.
    """
    if not hides_records():
        raise FaultError(message, hint=hint, public=f"{public}; {hint}", key=key)
    warn(f"{message}; {hint}", public=f"{public}; {hint}")  # a reply has no warnings where records are hidden


def hides_records() -> bool:
    """Whether differential privacy applies to the current request, so that no refusal may depend on a record."""
    return _hides_records.get()


@contextlib.contextmanager
def hiding_records(*, is_hidden: bool) -> Iterator[None]:
    """Set ``hides_records`` for the enclosed code."""
    token = _hides_records.set(is_hidden)
    try:
        yield
    finally:
        _hides_records.reset(token)


@contextlib.contextmanager
def collect() -> Iterator[list[DataWarning]]:
    """Collect the warnings of the enclosed code, each once, instead of logging them."""
    found: list[DataWarning] = []
    token = active_collectors.set((*active_collectors.get(), found))
    try:
        yield found
    finally:
        active_collectors.reset(token)


@functools.lru_cache(maxsize=1024)
def log_once(message: str) -> None:
    """Write a warning to the local log, once per process, because data is read again in every round."""
    log.warning("%s", message)
