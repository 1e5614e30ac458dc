"""Validation rules for the names of sites, runs, models, labels, projects and users, applied on input."""

from __future__ import annotations

import dataclasses
import re

from fl.errors import ConfigError


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """The allowed form of one kind of name."""

    what: str
    """The kind of name, with its article, for messages."""
    pattern: re.Pattern[str]
    """Must match the whole name; includes the length limit."""
    form: str
    """The pattern in words, for hints."""

    def check(self, name: str, *, key: str = "") -> str:
        """Return the name if it is valid.

        Args:
            name: The user's input.
            key: Its configuration key, for the message.

        Raises:
            ConfigError: If it has invalid characters or is too long.
        """
        if not self.pattern.fullmatch(name):
            written = f"{key} is {name[:80]!r}, which" if key else repr(name[:80])
            raise ConfigError(f"{written} is not valid as {self.what}", hint=self.form, code="invalid_name")
        return name


SITE = Rule(
    "a site ID",
    re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"),
    "up to 63 letters, digits, dots, dashes and underscores",
)
RUN = Rule("a run name", re.compile(r"[\w.-]{1,128}"), "up to 128 letters, digits, dots, dashes and underscores")
MODEL = Rule(
    "a model alias",
    re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,62}"),
    "a letter, then up to 62 letters, digits, dots, dashes and underscores",
)
LABEL = Rule(
    "a label",
    re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}"),
    "up to 63 letters, digits, dots, slashes, dashes and underscores, for key and value each",
)
PROJECT = Rule("a project", SITE.pattern, SITE.form)
PIPELINE = Rule("a pipeline name", SITE.pattern, SITE.form)
USER = Rule("a user name", re.compile(r"[A-Za-z0-9][A-Za-z0-9._@+-]{0,63}"), "up to 64 letters, digits and . _ @ + -")
KUBERNETES = Rule(
    "a Kubernetes name",
    re.compile(r"[a-z0-9]([a-z0-9-]{0,51}[a-z0-9])?"),
    "up to 53 lower-case letters, digits and dashes",
)

RULES = (SITE, RUN, MODEL, LABEL, PROJECT, PIPELINE, USER, KUBERNETES)

MAX_LABELS = 50
"""Maximum number of labels per site."""


def printable(text: str, limit: int | None = None) -> str:
    """Make untrusted text safe for one log line: replace control characters, and truncate."""
    return "".join(letter if letter.isprintable() else " " for letter in text[:limit])
