"""A site's own column names, units and codes: the ``[task]`` table of ``site.toml``."""

from __future__ import annotations

import base64
import dataclasses
import datetime
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from fl.config import check_range, load, located, read_toml, to_dict
from fl.config.bounds import Range, check_bounds
from fl.errors import ConfigError
from fl.system.files.encodings import check_encoding


class OwnColumn(str):
    """A column's name in a site's file.

    Attributes:
        wanted: The column's name in the run file, which is used in messages to the centre.
    """

    wanted: str

    def __new__(cls, name: str, wanted: str) -> OwnColumn:
        """Create the name; ``name`` is the one in the site's file."""
        column = super().__new__(cls, name)
        column.wanted = wanted
        return column


def wanted(column: str) -> str:
    """Return a column's name in the run file."""
    return column.wanted if isinstance(column, OwnColumn) else column


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteTask:
    """The ``[task]`` table of ``site.toml``: maps the site's column names, units and codes to the run file's."""

    rename: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The site's name for a column that run files name differently, such as `crp = "c_reactive"`. To convert a unit as
    well, write `glucose = { column = "glu", factor = 18.02 }`; the site's numbers are multiplied by the factor."""

    value_map: Mapping[str, Any] | None = None
    """The site's own spellings of values, by the run file's column and value, such as
    `sex = { male = "M", female = ["F", "W"] }`."""

    missing_values: tuple[Any, ...] | Mapping[str, Any] | None = None
    """The site's codes for a missing value: `[-999]` for all columns, or `{ chol = [0] }` by the run file's column."""

    header: tuple[str, ...] | None = None
    """The names of all columns, in order, if the site's table has no header row."""

    encoding: str | None = None
    """The encoding of the site's text tables, such as `cp1250`, unless they have a byte order mark; unset: that of the
    run file, or else UTF-8."""

    totals_row: Literal["skip", "keep"] | None = None
    """What to do with a row that holds the sums of the other rows; unset: as the run file says."""

    year_cutoff: Annotated[int | None, Range(at_least=1000, at_most=9900)] = None
    """The earliest year that a two-digit year can mean; unset: as the run file says."""

    def __post_init__(self) -> None:
        check_bounds(self, "task.")
        check_encoding("task.encoding", self.encoding)
        check_settings(self.header, self.missing_values, self.value_map)
        for column in self.rename:
            _ = self.of(column)

    def of(self, column: str) -> tuple[str, float]:
        """Return the site's name for a column and its unit conversion factor.

        Raises:
            ConfigError: If the column's entry in ``rename`` is malformed.
        """
        configured = self.rename.get(column, column)
        own = dict(configured) if isinstance(configured, Mapping) else {"column": configured}
        name, factor = own.pop("column", column), own.pop("factor", 1.0)
        if own or not isinstance(name, str) or not name:
            hint = f'{column} = "its name here", or {column} = {{ column = "its name here", factor = 18.02 }}'
            raise ConfigError(f"task.rename.{column} is {configured!r}, must be a name", hint=hint)
        if not isinstance(factor, (int, float)) or isinstance(factor, bool) or not factor:
            raise ConfigError(f"task.rename.{column}.factor is {factor!r}, must be a number other than 0")
        check_range(f"task.rename.{column}.factor", factor)
        return name, float(factor)

    @classmethod
    def from_file(cls, path: Path) -> SiteTask:
        """Load the ``[task]`` table of a ``site.toml``; the file's other keys are ignored.

        Raises:
            ConfigError: If the table is invalid; the message names the file.
        """
        settings = read_toml(path).get("task", {})
        with located(str(path)):
            if not isinstance(settings, Mapping):
                raise ConfigError(f"task is {settings!r}, must be a table")
            return load(cls, settings, table="task")

    def encode(self) -> str:
        """Encode the settings as one base64 string, for Flower's node config."""
        settings = to_dict(self)
        # Column names alone have a short form. Personalised models store the text, so it must stay the same.
        content = settings["rename"] if len(settings) == 1 else [settings]
        return base64.urlsafe_b64encode(json.dumps(content).encode()).decode()

    @classmethod
    def decode(cls, text: str) -> SiteTask:
        """Decode the result of ``encode``."""
        content = json.loads(base64.urlsafe_b64decode(text))
        return load(cls, content[0], table="task") if isinstance(content, list) else cls(rename=content)


def as_values(given: Any) -> list[Any]:
    """Return a value or a list of values as a list, with TOML dates as strings."""
    values = given if isinstance(given, (list, tuple)) else [given]
    return [str(value) if isinstance(value, datetime.date) else value for value in values]


def mapped_values(value_map: Mapping[str, Any] | None, column: str) -> list[tuple[Any, str]]:
    """Return the entries of ``task.value_map`` for a column, as pairs of a value in the file and its replacement."""
    entries = (value_map or {}).get(column, {})
    return [(source, str(replacement)) for replacement, sources in entries.items() for source in as_values(sources)]


def check_settings(
    header: Sequence[str] | None,
    missing_values: Sequence[Any] | Mapping[str, Any] | None,
    value_map: Mapping[str, Any] | None,
) -> None:
    """Check the keys that both a run file and ``site.toml`` have in ``[task]``.

    Raises:
        ConfigError: If one is malformed, or a value is mapped twice.
    """
    if twice := next((name for name in header or () if name and (header or ()).count(name) > 1), None):
        raise ConfigError(f"task.header names {twice} twice")
    for codes in missing_values.values() if isinstance(missing_values, Mapping) else [missing_values or ()]:
        if not all(isinstance(code, (str, int, float)) for code in as_values(codes)):
            raise ConfigError(
                f"task.missing_values holds {codes!r}, must hold numbers, texts or dates",
                hint="missing_values = [-999], or missing_values = { age = [-999] }",
            )
    for column, entries in (value_map or {}).items():
        sources = (
            [original for original, _ in mapped_values(value_map, column)] if isinstance(entries, Mapping) else [None]
        )
        if not all(isinstance(source, (str, int, float)) for source in sources):
            raise ConfigError(
                f"task.value_map.{column} is {entries!r}, must list the file's values for each value of the run file",
                hint=f'{column} = {{ male = ["M", 1], "0.5" = "trace" }}',
            )
        seen: dict[Any, str] = {}
        for source, replacement in mapped_values(value_map, column):
            if seen.setdefault(str(source), replacement) != replacement:
                raise ConfigError(
                    f"task.value_map.{column} maps {source!r} to both {seen[str(source)]} and {replacement}"
                )
