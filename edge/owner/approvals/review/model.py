"""The review as data, which the terminal, JSON and HTML show without adding or judging anything.

A ``Statement`` is in the site's words, and contains text from the centre only through ``quote``. A ``Listing`` is
untrusted as a whole.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from edge.owner.approvals.quoting import quote
from edge.owner.approvals.records import Coverage
from edge.owner.approvals.summary import StudySummary
from fl.report.analysis.sentences import joined, listed

if TYPE_CHECKING:
    from edge.owner.approvals.people_counts import People

MAX_QUOTED_VALUES = 40
PREVIEW_LINES = 10
PREVIEW_CHARS = 200
QUOTATION = re.compile("(«[^»]*»)")
ORIGINS = {"site": "checked by this site", "centre": "stated by the centre, which this site cannot verify"}


@dataclasses.dataclass(frozen=True, slots=True)
class Statement:
    """A paragraph of the review."""

    text: str
    label: str = ""
    is_warning: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Listing:
    """Lines that are shown as they are, such as a file."""

    title: str
    lines: Sequence[str]
    is_numbered: bool = False
    is_compared: bool = False
    """Whether another listing has its changes, so that a reader may skip it."""
    is_collapsed: bool = False
    """Whether only its ``preview`` is shown until the reader asks for the rest."""

    @property
    def preview(self) -> list[str]:
        """The start of the first lines."""
        return [line[:PREVIEW_CHARS] for line in self.lines[:PREVIEW_LINES]]


@dataclasses.dataclass(frozen=True, slots=True)
class Section:
    """The answer to one of the owner's questions."""

    key: str
    title: str
    statements: Sequence[Statement] = ()
    listings: Sequence[Listing] = ()
    origin: Literal["site", "centre"] | None = None
    is_detail: bool = False
    """Whether it is shown only on request. Such a section has no warning."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Review:
    """A study, for its owner's decision."""

    summary: StudySummary
    people: People
    code: Mapping[str, Any] | None
    base: Mapping[str, Any] | None
    refusals: Sequence[str]
    """Why the study cannot run here even with an approval."""
    fingerprint: str
    """A digest of the scope, the submitter, the risks, the gaps and related rejections. A repeated request keeps it."""
    coverage: Coverage
    """The gaps and the dataset that the review shows."""
    sections: Sequence[Section]
    printable_sections: Sequence[Section]
    """The sections without the counts that must stay at the site; see ``counts``."""

    @property
    def warnings(self) -> list[str]:
        """The warnings of all sections."""
        return [statement.text for section in self.sections for statement in section.statements if statement.is_warning]

    def as_json(self) -> dict[str, Any]:
        """Return the result of ``fl site study show --json``. The listings' content has keys of its own."""
        result = dataclasses.asdict(self.summary)
        if self.base:
            result["base"] = self.base
        sections = [
            {"key": section.key, "title": section.title, "origin": section.origin, "statements": section.statements}
            for section in self.sections
        ]
        return result | {
            "code": self.code,
            "people": self.people,
            "warning": self.people.warning,
            "warnings": self.warnings,
            "refusals": self.refusals,
            "fingerprint": self.fingerprint,
            "reviewed": self.coverage.token,
            "sections": sections,
        }


def origin_of(summary: StudySummary) -> Literal["site"] | None:
    """Return the origin of statements on what a task does, which the site can check only for built-in code."""
    return "site" if summary.kind == "built-in task" else None


def warning(text: str) -> Statement:
    """Return a statement that every form of the review highlights."""
    return Statement(text, is_warning=True)


def quote_all(values: object) -> str:
    """Quote a setting that has one value or several."""
    texts = listed(values)
    quotations = [quote(text) for text in texts[:MAX_QUOTED_VALUES]]
    if len(texts) > MAX_QUOTED_VALUES:
        quotations.append(f"{len(texts) - MAX_QUOTED_VALUES:,} more (see the details)")
    return joined(quotations) or "(not stated)"
