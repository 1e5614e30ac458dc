"""Locates the run file's columns in a table's header, which may be below title rows. All format readers use it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from fl.config import unknown
from fl.config.key_matching import closest
from fl.data.column_mapping import wanted as wanted_name
from fl.data.tables import encodings
from fl.data.tables.words import normalise
from fl.errors import TaskError
from fl.system.text import counted

MAX_COLUMNS = 100_000
"""A table with more columns is rejected, because it is probably a matrix or transposed."""

TITLE_ROWS = 50
"""The number of rows that are searched for the header."""

HEADER_HINT = "list the names of all its columns, in order, in task.header"

_VALUE = re.compile(r"[-+]?[.,]?\d[-\d.,/: eET+]*")
"""A number or a date, which is rarely the name of a column."""

_FORMULA = re.compile(r"\w(?::|\s*(?:\*\*?|\^|##)\s*)\w|^(?:I|C|log\w*|exp|sqrt|poly|[nb]s|rcs|factor|strata)\(")
"""A term of a model formula, such as ``year:age`` or ``log(crp)``."""


def best(rows: Iterable[tuple[int, Sequence[str]]], wanted: Sequence[str]) -> tuple[int, Sequence[str], int]:
    """Find the row with the most wanted names. Return its index, its names and the number of matches."""
    names = {normalise(name) for name in wanted}
    found: tuple[int, Sequence[str], int] = (0, [], -1)
    for number, row in rows:
        matches = len(names & {normalise(name) for name in row})
        if matches > found[2]:
            found = number, row, matches
        if matches == len(names):
            break
    return found


def locate(path: Path, wanted: Sequence[str], header: Sequence[str]) -> dict[str, int]:
    """Return the index of each wanted column, matching exactly or else ignoring case and stray spaces.

    A column that the site renames is looked up under the site's name and returned under the run file's name.

    Raises:
        TaskError: If a column is missing or duplicated, or the table has too many columns.
    """
    if len(header) > MAX_COLUMNS:
        raise too_many_columns_error(path, f"{len(header):,}")
    if not any(normalise(name).strip("\0") for name in header):
        raise TaskError(f"{path} is empty", public="the table is empty")
    exact: dict[str, list[int]] = {}
    loose: dict[str, list[int]] = {}
    for index, name in enumerate(header):
        exact.setdefault(name, []).append(index)
        loose.setdefault(normalise(name), []).append(index)
    indices: dict[str, int] = {}
    missing: list[str] = []
    for column in wanted:
        found = exact.get(column) or loose.get(normalise(column), [])
        if not found:
            missing.append(column)
            continue
        if len(found) > 1:
            raise TaskError(
                f"{path} has {len(found)} columns {column}",
                public=f"{len(found)} columns are called {wanted_name(column)}",
            )
        indices[wanted_name(column)] = found[0]
    if missing and any(encodings.UNDECODABLE in name for name in header):
        raise encodings.undecodable_error(f"{path} has a header that cannot be decoded, and no column {missing[0]}")
    if missing:
        raise _no_column(path, missing, header, has_some=bool(indices))
    return indices


def is_header(row: Sequence[str], wanted: Sequence[str]) -> bool:
    """Whether a row has most of the wanted names, so that the file's own header overrides ``task.header``."""
    names = {normalise(name) for name in wanted if not _VALUE.fullmatch(name)}
    return 2 * len(names & {normalise(name) for name in row}) > len(wanted)


def wrong_width(path: Path, names: Sequence[str], width: int) -> TaskError:
    """Return the error for a ``task.header`` of the wrong length, which could shift the names."""
    what = f"has {counted(width, 'column')}, but task.header names {len(names)}"
    return TaskError(f"{path} {what}", hint="name every column of the file, in order", public=f"the table {what}")


def _no_column(path: Path, site_names: Sequence[str], header: Sequence[str], *, has_some: bool) -> TaskError:
    missing = [wanted_name(column) for column in site_names]
    lacks, public = f"has no column {', '.join(site_names)}", f"there is no column {', '.join(missing)}"
    named = [name for name in header if name.strip()][:1000]
    fix = HEADER_HINT
    if not has_some and any(_VALUE.fullmatch(name.strip()) for name in named):
        return TaskError(
            f"{path} seems to have no header row, so it {lacks}",
            hint=fix,
            public=f"{public}, because the table seems to have no header row; {fix}",
        )
    prefixes = (f"{normalise(site_names[0])}___", f"{normalise(site_names[0])} (choice=")
    if boxes := [name for name in named if normalise(name).startswith(prefixes)]:
        hint = f"it is a REDCap checkbox field: list {', '.join(boxes)} in task.columns and task.yes_no"
    elif any(_FORMULA.search(name) for name in missing):
        hint = "write a derived term in task.formula of glm or cox; otherwise it must be a column of each site's table"
        public += f"; {hint}"
    else:
        hint = str(unknown("column", site_names[0], named).hint)
        if not has_some and not closest(site_names[0], named):
            hint += f"; if the file has no header row, {fix}"
    return TaskError(f"{path} {lacks}", hint=hint, public=public)


def too_many_columns_error(path: Path, number: str) -> TaskError:
    """Return the error for a table that exceeds ``MAX_COLUMNS``."""
    return TaskError(
        f"{path} has {number} columns, but the limit is {MAX_COLUMNS:,}",
        hint="check whether the table is transposed, or keep only the columns that the run file names",
        public=f"the table has more than {MAX_COLUMNS:,} columns",
    )
