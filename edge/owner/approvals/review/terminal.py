"""Shows a review as text. Lines are wrapped here, so that the centre's text cannot start a line without a mark."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator

from rich.cells import chop_cells

from edge.owner.approvals.review.model import ORIGINS, QUOTATION, Listing, Section
from edge.owner.approvals.study_code import visible

MIN_WIDTH = 40
DEFAULT_WIDTH = 140
MAX_PROSE_CHARS = 100
_MARGIN = len("12345 | ")
_FIXED_SPACE = "\0"
"""Keeps a short quotation on one line. ``visible`` never returns it."""


def current_width() -> int:
    """Return the terminal's width. With a pager, only standard error is still connected to it."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            return os.get_terminal_size(stream.fileno()).columns or DEFAULT_WIDTH
    return DEFAULT_WIDTH


def lines(
    sections: Iterable[Section], *, width: int = DEFAULT_WIDTH, changes_only: bool = False, collapses: bool = False
) -> Iterator[str]:
    """Yield printable lines. Only headings and the ``!`` of a warning start in the first column."""
    room = max(width, MIN_WIDTH) - _MARGIN
    for section in sections:
        yield ""
        yield f"{section.title} ({ORIGINS[section.origin]})" if section.origin else section.title
        for statement in section.statements:
            text = f"{statement.label}: {statement.text}" if statement.label else statement.text
            yield from _paragraph(text, "! " if statement.is_warning else "  ", min(room, MAX_PROSE_CHARS))
        for listing in section.listings:
            if changes_only and listing.is_compared:
                continue
            yield from _paragraph(f"{listing.title}:", "  ", room)
            if collapses and listing.is_collapsed:
                yield from _listing(dataclasses.replace(listing, lines=listing.preview), room)
                yield from _paragraph(
                    f"This is the start of {len(listing.lines):,} lines; --details has all.", "  ", room
                )
            else:
                yield from _listing(listing, room)


def _paragraph(text: str, prefix: str, room: int) -> Iterator[str]:
    def keep_together(quotation: re.Match[str]) -> str:
        return quotation[0].replace(" ", _FIXED_SPACE) if len(quotation[0]) < room - 1 else quotation[0]

    open_marks = 0
    for line in textwrap.wrap(QUOTATION.sub(keep_together, visible(text)), room, break_on_hyphens=False):
        for piece in _chop(line.replace(_FIXED_SPACE, " "), room):
            yield prefix + piece
            open_marks += piece.count("«") - piece.count("»")
            prefix = "    | " if open_marks else "    "


def _listing(listing: Listing, room: int) -> Iterator[str]:
    for number, line in enumerate(listing.lines, 1):
        first, *rest = _chop(visible(line).expandtabs(), room) or [""]
        yield f"{number:5} | {first}" if listing.is_numbered else f"  | {first}"
        for piece in rest:
            yield f"    … | {piece}" if listing.is_numbered else f"  |… {piece}"


def _chop(line: str, room: int) -> list[str]:
    if line.isascii():
        return [line[start : start + room] for start in range(0, len(line), room)]
    return chop_cells(line, room)
