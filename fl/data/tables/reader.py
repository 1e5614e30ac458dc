"""Opens a table with the settings of a run file and of a site: the one entry point of the built-in tasks."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np

from fl.arrays import F64
from fl.config.bounds import Range, check_bounds
from fl.data import column_mapping, data_warnings
from fl.data.access import DataAccess, check_inside
from fl.data.column_mapping import OwnColumn, SiteTask
from fl.data.tables import batches, files, notation, totals, words
from fl.data.tables.header import HEADER_HINT
from fl.data.tables.rules import Censored, ColumnRules, ReaderArguments
from fl.data.tables.table import Table
from fl.errors import ConfigError, TaskError
from fl.system.files.encodings import check_encoding

log = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Reader:
    """The columns that a task reads, and the keys of ``[task]`` that say how; ``Tabular`` documents these keys.

    Raises:
        ConfigError: If a key is malformed or names a column that it cannot apply to.
    """

    columns: Sequence[str]
    target: str | None = None
    verbatim: Sequence[str] = ()
    """Columns that are never recoded: group keys and free text."""
    texts: Sequence[str] = ()
    """The verbatim columns whose strings are returned exactly as the file has them."""
    nested: Sequence[str] = ()
    """The verbatim columns whose cells may be lists or objects."""
    keys: Sequence[str] = ()
    """Columns that only group rows or name files, so that the owner's ID column may be one of them."""
    numbers: Sequence[str] = ()
    yes_no: Sequence[str] = ()
    listed: Mapping[str, Sequence[words.Value]] = dataclasses.field(default_factory=dict)
    """The categories or classes of a column."""
    encoding: str | None = None
    separator: str = ","
    decimal: notation.Mark | None = None
    header: Sequence[str] | None = None
    missing_values: Sequence[Any] | Mapping[str, Any] | None = None
    value_map: Mapping[str, Any] | None = None
    missing_target: Literal["refuse", "skip"] | None = None
    censored: Censored | None = None
    totals_row: Literal["skip", "keep"] | None = None
    year_cutoff: Annotated[int | None, Range(at_least=1000, at_most=9900)] = None
    access: DataAccess = dataclasses.field(default_factory=DataAccess)
    """The owner's restrictions."""
    keeps_records: bool = False
    """Keep a row that is empty in all of ``columns``, unless the file's other columns are empty too."""

    def __post_init__(self) -> None:
        column_mapping.check_settings(self.header, self.missing_values, self.value_map)
        check_encoding("task.encoding", self.encoding)
        check_bounds(self, "task.")
        recodable = [name for name in self.columns if name not in self.verbatim]
        for key, table in (("missing_values", self.missing_values), ("value_map", self.value_map)):
            for column in table if isinstance(table, Mapping) else ():
                if column not in recodable:
                    hint = f"it applies to {', '.join(recodable) or 'no column of this task'}"
                    raise ConfigError(
                        f"task.{key} names {column}, which is not a column that can be recoded", hint=hint
                    )
        for column in self.value_map or ():
            for source, replacement in column_mapping.mapped_values(self.value_map, column):
                self._check_mapping(column, source, replacement)

    def settings(self, inputs: Sequence[str]) -> str:
        """Serialise what affects the rows and keys of a table, and the values of ``inputs``, except categories."""
        chosen = {"columns": list(inputs), "numbers": [name for name in inputs if name in self.numbers]}
        classes = self.listed.get(self.target or "")
        text = json.dumps(vars(self) | chosen | {"listed": classes, "access": None}, default=str)
        return json.dumps(json.loads(text), sort_keys=True)  # keys of different types have no order

    def open(self, path: Path, site: SiteTask | None = None, *, without: str | None = None) -> Table:
        """Read a table, skip the rows that the settings exclude, and check for a totals row.

        Args:
            path: The file.
            site: The site's own column names, units and codes.
            without: A column that the file need not have.

        Raises:
            TaskError: If the file is unreadable or lacks a column, or the owner does not allow a column.
            FaultError: If its encoding is unknown, or no setting says what to do with its totals row.
        """
        site = site or SiteTask()
        columns = [name for name in self.columns if name != without]
        self.check_access(site)
        table = self._open(path, columns, site)
        table.factors = {name: factor for name in columns if (factor := site.of(name)[1]) != 1}
        setting = site.totals_row or self.totals_row
        numbers = [] if setting == "keep" else list(self._readable_numbers(table))
        found = totals.find(numbers)
        totals_rows = [table.row(place) for place in found.places] if found else []
        # Under differential privacy no row is dropped, because the number of rows is released without noise.
        is_lenient = self.access.is_lenient
        if found and (is_lenient or self.access.is_private):
            fix = "under differential privacy it is read as a record, so export the table without it"
            data_warnings.log_once(f"{path}: row {totals_rows[0]} holds the sums of the other rows; {fix}")
            found = None
        if found and setting == "skip":
            table.drop(np.isin(np.arange(table.num_rows), found.places), "totals row{s}")
        if self.missing_target == "skip" and self.target and not is_lenient:
            table.drop(table.is_missing(self.target), "row{s} without a target")
        if found and setting != "skip" and (row := next(filter(table.has_row, totals_rows), None)):
            totals.report(path, row, is_proven=found.is_proven)
        return table

    def open_site(self, directory: Path, site_id: str, site: SiteTask) -> Table:
        """Read the one table in a site's data directory, and log how it was read."""
        path = files.find(directory, f"site {site_id}")
        if self.access.is_confined:
            check_inside(directory, path)
        table = self.open(path, site)
        log.info("%s: read as %s", table.path, table.format_description)
        if others := files.ignored_tables(directory):
            log.info("other tables that were ignored: %s", ", ".join(others))
        return table

    def check_access(self, site: SiteTask) -> None:
        """Refuse columns that the owner does not allow.

        Raises:
            TaskError: Naming them.
        """
        self.access.check_columns([name for name in self.columns if name not in self.keys], self.keys, site)

    def check_private(self) -> None:
        """Refuse settings that would break the guarantee of differential privacy.

        Raises:
            TaskError: Naming the setting.
        """
        if self.totals_row == "skip":
            raise TaskError(
                'task.totals_row is "skip", and whether a row is skipped would depend on every record',
                hint="leave it out, and export the table without its totals row",
                public=True,
            )
        # The number of records is released without noise, so the run file must not select records by value.
        if self.missing_target == "skip" and self.target and self._recodings(self.target, self.missing_values, None):
            raise TaskError(
                f'task.missing_target is "skip" and task.missing_values applies to {self.target}, so the number of '
                "records would reveal exactly how many have these values",
                hint=f"let each site list the codes of {self.target} in its site.toml",
                public=True,
            )

    def _open(self, path: Path, columns: Sequence[str], site: SiteTask) -> Table:
        # With its own header, a run file could give any column of the file an allowed name.
        ignores_header = self.access.restricts_columns
        options: dict[str, Any] = {
            "columns": [OwnColumn(self.access.spelling(name, site), name) for name in columns],
            "numbers": self.numbers,
            "separator": self.separator,
            "decimal": self.decimal,
            "encoding": site.encoding or self.encoding,
            "header": site.header or (None if ignores_header else self.header),
            "rules": {name: self.rules(name, site) for name in columns if name not in self.verbatim}
            | dict.fromkeys(self.texts, ColumnRules(is_text=True))
            | dict.fromkeys(self.nested, ColumnRules(is_nested=True, is_text=True)),
            "is_lenient": self.access.is_lenient,
        }
        try:
            table = files.open_table(path, **options, keeps_empty=self.keeps_records)
        except TaskError as err:
            if not (ignores_header and HEADER_HINT in (err.hint or "")):
                raise
            fix = "the site's owner must list its columns in task.header of the site's column mapping"
            hint, public = ((text or "").replace(HEADER_HINT, fix) for text in (err.hint, err.public))
            raise TaskError(err.message, hint=hint, public=public) from err
        if self.keeps_records and not table.is_lenient:
            whole = batches.read_batches(path, ReaderArguments(**options), None)
            table.drop_empty_rows(lambda: (row for batch in whole for row in batch.rows))
        return table

    def rules(self, column: str, site: SiteTask) -> ColumnRules:
        """Return a column's rules. The site's settings apply first, then those of the run file apply to the result."""
        shared = ColumnRules(recodings=self._recodings(column, self.missing_values, self.value_map))
        own = self._recodings(column, site.missing_values, site.value_map)
        settings = (self.missing_values, self.value_map, site.missing_values, site.value_map)
        return ColumnRules(
            recodings=[*((source, new and shared.recode(new)) for source, new in own), *shared.recodings],
            listed=self.listed.get(column, ()),
            is_yes_no=column in self.yes_no,
            censored=self.censored,
            year_cutoff=site.year_cutoff or self.year_cutoff,
            warns=all(setting.get(column, True) for setting in settings if isinstance(setting, Mapping)),
        )

    def _recodings(
        self, column: str, missing_values: Sequence[Any] | Mapping[str, Any] | None, value_map: Mapping[str, Any] | None
    ) -> list[tuple[words.Value, str | None]]:
        mapped = column_mapping.mapped_values(value_map, column)
        if isinstance(missing_values, Mapping):
            return [*((code, None) for code in column_mapping.as_values(missing_values.get(column, ()))), *mapped]
        # A code for all columns must not erase a class, a category or "no".
        codes = [code for code in column_mapping.as_values(missing_values or ()) if not self._is_expected(column, code)]
        return [*mapped, *((code, None) for code in codes)]

    def _is_expected(self, column: str, value: words.Value) -> bool:
        text = str(words.as_text(value))
        if column in self.yes_no:
            return words.parse_boolean(text) is not None
        return words.value_matcher(self.listed.get(column, ()))(text) is not None

    def _check_mapping(self, column: str, source: words.Value, replacement: str) -> None:
        key = f"task.value_map.{column}"
        if column in self.numbers:
            # Shards hold recoded numbers, so a map from numbers to numbers would be applied twice.
            if words.number(replacement) is None or words.number(str(source)) is not None:
                raise ConfigError(
                    f"{key} maps {source!r} to {replacement}, but in a numeric column only words can become numbers",
                    hint=f'write {column} = {{ 0 = ["<LOD"] }}, or list the column in task.categories',
                )
        elif not self._is_expected(column, replacement) and (
            column in self.yes_no or self._is_expected(column, source)
        ):
            raise ConfigError(
                f"{key} maps {source!r} to {replacement}, which is not a value of that column",
                hint='the key is the value of the run file: sex = { male = ["M"] }',
            )

    def _readable_numbers(self, table: Table) -> Iterator[F64]:
        for column in self.numbers:
            with contextlib.suppress(TaskError):  # raised again when the task reads the column
                yield table.numbers(column, warns=False)
