"""The options of a submission, on their way from a command through the client and the API to ``RunActions``."""

from collections.abc import Collection, Mapping
from typing import TypedDict

from fl.errors import InputError

MAX_KEY_LENGTH = 255


class Submission(TypedDict, total=False):
    """The options that run files and Flower apps share, as keyword arguments and as fields of a request."""

    project: str
    """The project that owns the run."""
    priority: int
    """Higher values start first within a project."""
    sites: Mapping[str, str] | None
    """Labels that a site must have to take part; empty selects all sites."""
    start_s: float
    """Earliest start as a Unix time; 0 for immediately."""
    tags: Collection[str]
    """The run's tags; see ``server.actions.run_tags``."""
    note: str
    """The run's note."""


def check_idempotency_key(key: str, *, for_header: bool = False) -> None:
    """Validate the key of a run's submission or a pipeline's trigger.

    Raises:
        InputError: If it is empty, too long or not printable; with ``for_header``, also if HTTP would alter it.
    """
    if not (0 < len(key) <= MAX_KEY_LENGTH and key.isprintable()):
        problem = f"is not 1 to {MAX_KEY_LENGTH} printable characters"
    elif for_header and not (key.isascii() and key == key.strip()):
        problem = "is sent as an HTTP header, so it must be ASCII without spaces at its ends"
    else:
        return
    raise InputError(f"the idempotency key {key[:40]!r} {problem}", hint="use a UUID, or the ID of your CI job")
