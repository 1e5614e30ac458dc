"""The message that asks a site whether it has a Flower app's declared requirements, and the site's report.

The site's runner answers after admission, without running the app. The request has no content, because the site reads
the requirements from the app's bundle.

A run file asks with ``Ping.with_requirements`` instead, because its admission needs the ``[task]`` table.
"""

from __future__ import annotations

import dataclasses
import json
from typing import Literal

from fl.config.names import printable

REQUIREMENTS_MESSAGE_TYPE = "query.fedfleet_requirements"
REPORT_KEY = "requirements"
"""The name of the reply's ``ConfigRecord``, and of its only entry: the encoded ``Report``."""

MAX_REQUIREMENTS = 500
MAX_DETAIL_CHARS = 300
MAX_REPORT_CHARS = 1 << 20


@dataclasses.dataclass(frozen=True, slots=True)
class Unmet:
    """A declared requirement that an environment does not meet.

    Attributes:
        index: Its position in ``[project] dependencies``.
        kind: ``missing``: the distribution is not installed. ``version``: another version is. ``extra``: a dependency
            of one of its extras is missing or has another version.
        detail: The installed version, or why the wheelhouse cannot supply the requirement.
    """

    index: int
    kind: Literal["missing", "version", "extra"]
    detail: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """The result of comparing an app's requirements with one environment.

    Attributes:
        unmet: The requirements that are not met.
        cannot_start: Whether a distribution is missing and the app unconditionally imports a module that is missing.
        unchecked: Why there was no comparison; empty if there was one.
    """

    unmet: tuple[Unmet, ...] = ()
    cannot_start: bool = False
    unchecked: str = ""

    def encode(self) -> str:
        """Serialise the report as JSON."""
        return json.dumps(dataclasses.asdict(self))

    @classmethod
    def decode(cls, text: object) -> Report:
        """Parse an untrusted report. An invalid one counts as unchecked."""
        try:
            if not isinstance(text, str) or len(text) > MAX_REPORT_CHARS:
                raise ValueError
            found = json.loads(text)
            unmet = tuple(
                Unmet(int(entry["index"]), entry["kind"], printable(str(entry["detail"]), MAX_DETAIL_CHARS))
                for entry in found["unmet"][:MAX_REQUIREMENTS]
                if entry["kind"] in ("missing", "version", "extra")
            )
            return cls(unmet, found["cannot_start"] is True, printable(str(found["unchecked"]), MAX_DETAIL_CHARS))
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            return cls(unchecked="the reply is not a valid report")
