"""The faults of a policy file that an entry point only warns about, because it can work safely despite them.

The loader finds the same faults everywhere, and names each after the part of the file that has it: a table, which is
then ignored; a ``table.key`` that needs a later version; or a constant below. Truncation is never tolerated. Do not
extend these lists, so that a fault in a new table or key is refused everywhere.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator

from fl import disclosure
from fl.errors import FLError

log = logging.getLogger(__name__)

Tolerance = Callable[[str], bool]
"""Whether a fault in this part is only a warning."""

UNKNOWN_TABLE, BAD_SIGNATURE, SIGNED_BLANK = "unknown table", "bad signature", "signed but blank"
ALIAS_CONFLICT = "secagg.privacy_required with privacy.allow_unprotected"


def at_site(part: str) -> bool:
    """The link, the runner and the commands."""
    return part in (ALIAS_CONFLICT, SIGNED_BLANK)


def in_task(part: str) -> bool:
    """The request pipeline and the Flower mods, which use none of these tables. A vote reads ``[vote]`` itself."""
    is_unused = part.partition(".")[0] in ("apps", "approvals", "hours", "limits", "serving", "vote")
    return is_unused or part in (BAD_SIGNATURE, "data.model_dirs", "privacy.allow_unprotected")


def outside(*parts: str) -> Tolerance:
    """A reader that uses only these parts."""
    return lambda part: part not in parts


@contextlib.contextmanager
def checking(part: str, tolerates: Tolerance, source: object) -> Iterator[None]:
    """Turn the block's error into a warning, if a fault in this part of the file ``source`` is tolerated."""
    try:
        yield
    except (FLError, OSError) as err:
        if not tolerates(part):
            raise
        warn(f"{source} is invalid: {disclosure.private(err)}")


@functools.cache
def warn(message: str) -> None:
    """Warn in the log, or on a command's terminal; once per process, because each request reads the file."""
    if log.hasHandlers():
        log.warning("%s", message)
    else:
        from fl import console

        console.warn(message)
