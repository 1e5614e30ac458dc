"""Image labels from a table with one row per file.

A path in the table is never opened. It is looked up among the images that a walk of the data directory found, so that
the table cannot lead to a file elsewhere.
"""

from __future__ import annotations

import collections
import dataclasses
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path, PureWindowsPath

import numpy as np

from fl.data import data_warnings, tables
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.data.holdout import DEFAULT, Holdout
from fl.data.images import folders
from fl.data.images.folders import ImageListing
from fl.data.tables import batches, csv_format, holdout_rows, words
from fl.data.tables.concatenated import ConcatenatedTable
from fl.data.tables.header import HEADER_HINT
from fl.data.tables.reader import Reader
from fl.data.tables.rules import ReaderArguments
from fl.errors import ConfigError, FaultError, TaskError
from fl.system.installation.extras import require

SHARD_TABLE = "fedfleet-labels.parquet"
"""The table of a shard. It has the columns ``file``, ``label`` and ``group``, whatever the run file calls them."""

_SUFFIXES = (".csv", ".tsv", ".csv.gz", ".tsv.gz", ".parquet", ".xlsx", ".xls", ".ods")
"""Tables that are found without ``task.label_file``; text and JSON files are usually something else."""

_FILE_COLUMNS = ("file", "path", "filepath", "imagepath", "filename", "image", "imagename", "imageid", "img", "id")
LABEL_COLUMNS = ("label", "labels", "class", "target", "diagnosis", "dx", "category")
"""Usual column names, without case and separators."""

_Place = tuple[str, ...]
"""The path of an image below the data directory."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Columns:
    """The columns that the run file names; ``None`` where it names none."""

    file: str | None = None
    label: str | None = None
    group: str | None = None
    encoding: str | None = None
    extra: str | None = None
    """A column to read as ``ImageListing.extra``, such as the one that names the sites."""
    holdout: Holdout = DEFAULT
    access: DataAccess = dataclasses.field(default_factory=DataAccess)
    """The owner's restrictions, which also apply to the columns that are found by their usual names."""


def is_inside(name: str) -> bool:
    """Whether a path, with either kind of slash, is relative and never goes up."""
    return not PureWindowsPath(name).anchor and ".." not in re.split(r"[/\\]", name)


def candidates(directory: Path) -> list[Path]:
    """The tables at the top of a data directory."""
    names = sorted(name for name in os.listdir(directory) if name.lower().endswith(_SUFFIXES))
    return [directory / name for name in names if not name.startswith((".", "~$"))]


def find_table(directory: Path, name: str | None) -> Path | None:
    """Find a directory's label table: a shard's, the named one, the only one, or the only one called ``labels``.

    Raises:
        TaskError: If the named one is missing or outside the directory, or the choice is ambiguous.
    """
    if (directory / SHARD_TABLE).is_file():
        found = [directory / SHARD_TABLE]
    elif name is not None:
        found = [directory / name]
        if not found[0].is_file():
            public = f"the data directory has no {name}, which task.label_file names"
            raise TaskError(f"there is no {found[0]}, which task.label_file names", public=public)
    else:
        found = candidates(directory)
        found = [path for path in found if path.name.lower().startswith("labels.")] or found
    if len(found) > 1:
        raise TaskError(
            f"{directory} has no class folders and {len(found)} tables: {', '.join(path.name for path in found)}",
            hint=f'name the one with the labels: task.label_file = "{found[0].name}"',
            public="the data directory has no class folders and several tables, and task.label_file is not set",
        )
    _refuse_links_out(directory, found)
    return found[0] if found else None


def read_classes(path: Path, columns: Columns) -> tuple[str, ...]:
    """Return the distinct labels of a table, sorted."""
    table, named = open_labels(path, columns, SiteTask(), ())
    distinct = {words.normalise(text): text for text in sorted(set(texts(table, named.label)), reverse=True)}
    return tuple(sorted(text for text in distinct.values() if not words.is_missing(text)))


def find(
    directory: Path,
    path: Path,
    classes: Sequence[str],
    columns: Columns,
    *,
    exclude: Sequence[str],
    own: SiteTask,
    test: Path | None = None,
) -> ImageListing:
    """Return the images that a table lists, in the order of classes and then of names.

    Listed files that are missing, and images that are not listed, are skipped with a warning.

    Args:
        directory: The data directory.
        path: The table.
        classes: The labels that it may hold.
        columns: Its columns, as far as the run file names them.
        exclude: Patterns of files and folders to skip.
        own: The site's own column names and spellings of labels.
        test: A second table, which lists the test set.

    Raises:
        TaskError: If a row has no valid label, leads out of the directory, matches several images, or contradicts
            another row; or if no row matches an image.
    """
    table, named = open_labels(path, columns, own, classes)
    if test is not None:
        _refuse_links_out(directory, [path, test])
        same = dataclasses.replace(columns, file=named.file, label=named.label)
        table = ConcatenatedTable(table, open_labels(test, same, own, classes)[0])
    is_test = holdout_rows.is_test(table, columns.holdout)
    extra = holdout_rows.column_values(table, columns.extra) if columns.extra else None
    labels = table.codes(named.label, classes)
    groups = [""] * table.num_rows
    if named.group:
        table.keys(named.group)  # refuses empty values
        groups = [words.normalise(text) for text in texts(table, named.group)]
    skipped: collections.Counter[str] = collections.Counter()
    files = dict(folders.walk(directory, (), skipped))
    rows: dict[_Place, int] = {}
    missing: list[str] = []
    excluded = {place for place in files if folders.is_excluded(place, exclude)}
    index = _Index(files, excluded, path.parent.relative_to(directory).parts)
    for row, entry in enumerate(texts(table, named.file)):
        try:
            place = index.resolve(entry, table, named.file, row)
        except TaskError as err:
            table.reject(err)
            continue
        if place is None:
            missing.append(entry)
        elif (labels[first := rows.setdefault(place, row)], groups[first]) != (labels[row], groups[row]):
            why = f"which row {table.row(first)} gives another label or group"
            public = "repeats a file with another label or group"
            table.reject(table.refused(named.file, row, f"holds {entry!r}", why, public))
            labels[first] = tables.BLANK
        elif any(values is not None and values[first] != values[row] for values in (is_test, extra)):
            why = "which is also listed for the other set or another site"
            raise table.refused(named.file, row, f"holds {entry!r}", why, "repeats a file of the other set")
    if missing and not rows:
        raise TaskError(
            f"{path}: column {named.file} names no image in {directory}; its first value is {missing[0]!r}",
            hint="set task.file_column to the column with the file names",
            public="the label table names no image in the data directory; check task.file_column",
        )
    wanted = [place for place in files if place not in excluded]
    listed = sorted((labels[rows[place]], place) for place in wanted if place in rows)
    _refuse_links_out(directory, (files[place] for _, place in listed))
    unlisted = sorted("/".join(place) for place in wanted if place not in rows)
    _warn_of_mismatches(path, missing, unlisted)
    skipped -= collections.Counter(file.suffix.lower() for file in (path, test) if file)  # the tables themselves
    skipped += {folders.EXCLUDED: len(excluded), "not in the label table": len(unlisted)}
    return ImageListing(
        [files[place] for _, place in listed],
        np.array([label for label, _ in listed], np.int64),
        ["/".join(place) for _, place in listed],
        skipped,
        table=path,
        patients=[groups[rows[place]] for _, place in listed] if named.group else None,
        is_test=None if is_test is None else is_test[[rows[place] for _, place in listed]],
        extra=None if extra is None else [extra[rows[place]] for _, place in listed],
    )


def column_names(path: Path, columns: Columns, own: SiteTask) -> list[str]:
    """Return the names of a table's columns, in any format; that of its files may be missing, and a shard has none."""
    if path.name == SHARD_TABLE:
        return []
    if names := _header(path, columns, own):
        return names
    wanted = [own.of(columns.file or "file")[0]]
    encoding = own.encoding or columns.encoding
    request = ReaderArguments(
        columns=wanted, numbers=(), separator=",", decimal=None, encoding=encoding, header=own.header, rules={}
    )
    with data_warnings.collect():  # about the formats of columns that are not used
        return next((list(batch.copied) for batch in batches.read_batches(path, request, None)), [])


def write_shard_table(
    found: ImageListing, indices: Sequence[int], classes: Sequence[str], directory: Path, extra: str | None = None
) -> None:
    """Write the rows of some images as the label table of a shard; ``extra`` names the column of ``found.extra``."""
    import pyarrow as pa
    from pyarrow import parquet

    columns = {"file": [found.names[i] for i in indices], "label": [classes[found.labels[i]] for i in indices]}
    if found.patients is not None:
        columns["group"] = [found.patients[i] for i in indices]
    if extra and found.extra is not None:
        columns[extra] = [found.extra[i] for i in indices]
    table = pa.table({name: pa.array(values, pa.string()) for name, values in columns.items()})
    parquet.write_table(table, directory / SHARD_TABLE)


@dataclasses.dataclass(frozen=True, slots=True)
class _Named:
    file: str
    label: str
    group: str | None


def open_labels(path: Path, columns: Columns, own: SiteTask, classes: Sequence[str]) -> tuple[tables.Table, _Named]:
    """Open the table, and return it with the names of the columns that are read."""
    require("pyarrow")
    access = columns.access
    if path.name == SHARD_TABLE:
        access = dataclasses.replace(access, columns=None, id_column=None)  # it has only these three columns
        named, own = _Named("file", "label", "group" if columns.group else None), SiteTask()
    else:
        header = [] if columns.file and columns.label else _header(path, columns, own)
        file = columns.file or (
            "file" if "file" in own.rename else next(iter(usual_columns(header, _FILE_COLUMNS)), "file")
        )
        labels = (
            [columns.label] if columns.label else [] if "label" in own.rename else usual_columns(header, LABEL_COLUMNS)
        )
        if len(labels) > 1:
            raise TaskError(
                f"{path} has several columns that could be the label: {', '.join(labels)}",
                hint=f'name one: task.label_column = "{labels[0]}"',
                public="the label table has several columns that could be the label; set task.label_column",
            )
        named = _Named(file, labels[0] if labels else "label", columns.group)
    wanted = [name for name in dict.fromkeys(dataclasses.astuple(named)) if name]
    verbatim = [name for name in wanted if name != named.label]
    try:
        reader = Reader(
            columns=wanted,
            verbatim=verbatim,
            keys=verbatim,
            listed={named.label: classes},
            encoding=columns.encoding,
            access=access,
        )
        if columns.extra == named.label:
            raise ConfigError(f"the column {columns.extra} is the label, so it cannot name the sites or the test set")
        reader = holdout_rows.with_verbatim(reader, [columns.extra] if columns.extra else [])
        return holdout_rows.with_column(reader, columns.holdout).open(path, own), named
    except FaultError:
        raise
    except TaskError as err:
        settings = "task.label_file, task.file_column, task.label_column and task.group describe the label table"
        hint = f"{err.hint}; {settings}" if err.hint else settings
        public = f"{err.public or 'unreadable table'}; {settings}"
        hint, public = (text.replace(HEADER_HINT, "add a header row") for text in (hint, public))  # no such key here
        raise TaskError(err.message, hint=hint, public=public) from err


def _header(path: Path, columns: Columns, own: SiteTask) -> list[str]:
    """Return a CSV file's column names, or none for other formats, which default to ``file`` and ``label``."""
    if not path.name.lower().endswith((".csv", ".tsv", ".txt", ".gz")):
        return []
    expected = [*filter(None, (columns.file, columns.label, columns.group)), *_FILE_COLUMNS, *LABEL_COLUMNS]
    try:
        decoding = csv_format.scan(path, own.encoding or columns.encoding, is_lenient=columns.access.is_lenient)
        return csv_format.detect_format(path, expected, ",", decoding).names
    except (OSError, EOFError):
        return []  # ``tables.open_table`` reports it


def usual_columns(header: Sequence[str], usual: Sequence[str]) -> list[str]:
    """Return the columns that have one of the ``usual`` names, in that order."""
    by_key = {re.sub(r"[\W_]", "", words.normalise(name)): name for name in header}
    return [by_key[key] for key in usual if key in by_key]


def texts(table: tables.Table, column: str) -> list[str]:
    """Return a column's cells as texts, which are empty if missing."""
    return [words.as_text(value) or "" for value in table.texts(column).to_pylist()]


class _Index:
    """Looks up images by their full path or its tail, with or without the suffix, ignoring case."""

    def __init__(self, places: Iterable[_Place], excluded: set[_Place], table_folder: _Place) -> None:
        self._places, self._excluded, self._table_folder = set(places), excluded, table_folder
        self._by_ending: dict[str, list[_Place]] = collections.defaultdict(list)
        for place in self._places:
            for start in range(len(place)):
                ending = "/".join(place[start:]).casefold()
                for key in {ending, os.path.splitext(ending)[0]}:  # a Path per key is ten times slower
                    self._by_ending[key].append(place)

    def resolve(self, entry: str, table: tables.Table, column: str, row: int) -> _Place | None:
        """Return the image that a cell names, or ``None`` if there is none."""
        if not entry:
            raise table.empty(column, row, hint="name the image, or delete the row")
        if not is_inside(entry):
            raise table.refused(
                column,
                row,
                f"holds {entry!r}",
                "which is absolute or leads out of its folder",
                "holds a path that is absolute or leads out of its folder",
                hint="write paths relative to the data directory, without ..",
            )
        parts = tuple(part for part in re.split(r"[/\\]", folders.normal(entry)) if part not in ("", "."))
        exact = [place for place in {parts, (*self._table_folder, *parts)} if place in self._places]
        matches = sorted(exact or self._by_ending.get("/".join(parts).casefold(), []))
        matches = [place for place in matches if place not in self._excluded] or matches[:1]
        if len(matches) > 1:
            why = f"which matches {'/'.join(matches[0])} and {'/'.join(matches[1])}"
            hint = "write the whole path with its suffix, or set task.exclude"
            raise table.refused(column, row, f"holds {entry!r}", why, "matches several images", hint=hint)
        return matches[0] if matches else None


def _refuse_links_out(directory: Path, files: Iterable[Path]) -> None:
    root, checked = directory.resolve(), set[Path]()
    for file in files:
        path = file if file.is_symlink() else file.parent
        if path not in checked and not path.resolve().is_relative_to(root):
            raise TaskError(
                f"{file} is reached through a link that leads out of {directory}",
                hint="with a label table, copy the files into the data directory, or use hard links or a mount",
                public="a link leads out of the data directory, which a label table may not follow",
            )
        checked.add(path)


def _warn_of_mismatches(path: Path, missing: Sequence[str], unlisted: Sequence[str]) -> None:
    if missing:
        fix = "add the files, or check task.label_file and task.file_column"
        data_warnings.warn(
            f"{path}: {len(missing):,} listed file(s) are missing or not images, such as {missing[0]!r}, and are "
            f"skipped; {fix}",
            public=f"the label table lists files that are missing or not images, which are skipped; {fix}",
        )
    if unlisted:
        fix = "add rows for them, or name them in task.exclude"
        data_warnings.warn(
            f"{path}: {len(unlisted):,} image(s) are not listed, such as {unlisted[0]!r}, and are skipped; {fix}",
            public=f"some images are not listed in the label table and are skipped; {fix}",
        )
