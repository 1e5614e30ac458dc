"""What a site's owner has declared about the dataset of a task. The runner passes it to the task in ``node_config``."""

from __future__ import annotations

import base64
import dataclasses
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from fl.config import load, to_dict
from fl.data.column_mapping import SiteTask
from fl.data.declarations import Declarations
from fl.errors import TaskError

BLANK_ROWS_WARNING = (
    "under differential privacy, the site does not report invalid or incomplete rows: they are not trained on, and "
    "count as missing values in statistics and as errors in metrics; its owner can find them with fl data inspect"
)
"""For the centre, from every site that reads leniently, whether or not it has such a row."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataAccess:
    """The owner's restrictions on one dataset. Column names are the run file's, before the site's column mapping."""

    dataset: str = ""
    """The dataset's name; empty at a site that declares no datasets."""

    columns: tuple[str, ...] | None = None
    """The columns that a run may use; ``None`` allows all."""

    id_column: str | None = None
    """The column that identifies a person."""

    budget: str = ""
    """The privacy budget that the dataset is charged to; empty for the site's common budget."""

    is_confined: bool = False
    """Whether a task may read only the site's ``data_dir``, and no files at all if there is none."""

    approved_analysis: str | None = None
    """The kind of analysis that the owner has approved for this study, whatever ``analyses.allow`` lists."""

    declarations: Declarations | None = None
    """The selections that need no approval."""

    approved_selections: bool | None = None
    """Whether the owner has approved this request's selections."""

    row_rule: Literal["terms", "columns"] | None = None
    """Whether a formula drops a row for a missing term or column, if the request's model decides that."""

    approved_intervals: bool | None = dataclasses.field(default=None, kw_only=True)
    """Whether the owner has approved the sums for intervals for this study."""

    approved_cohorts: tuple[str, ...] | None = dataclasses.field(default=None, kw_only=True)
    """The differences from other runs that the owner has accepted for this study; see ``fl.secagg.differencing``."""

    permits_unmasked: bool | None = None
    """Whether the owner permits this study's unmasked results: in the policy, or after a review that showed them."""

    # ``fl.policy.owner_policy.OwnerPolicy.restrict`` sets the following fields.
    confines_bases: bool = False
    """Whether every base model must be in ``data_dir`` or ``model_dirs``, and not only one that leaves the site."""

    is_private: bool = False
    """Whether differential privacy applies to the current answer."""

    owner_defines_people: bool = False
    """Whether only the owner may identify people, and a private task must declare the source row of each example."""

    min_cell: int = 1
    """Counts below this are suppressed; see ``fl.queries.suppression``."""

    is_masked: bool = False
    """Whether the current answer is masked, so that an evaluation's numbers of errors need not be withheld."""

    invalid_rows: Literal["refuse", "blank", "skip"] = "refuse"
    """What a built-in task does with an invalid row. Under differential privacy an error would reveal the row, so it
    stays as a ``blank`` record that contributes nothing; site-level privacy releases no count, and can ``skip`` it."""

    model_dirs: tuple[str, ...] = ()
    """Directories outside ``data_dir`` from which a confined task may load a base model."""

    @property
    def restricts_columns(self) -> bool:
        """Whether some column may not be used as a feature or a target."""
        return self.columns is not None or self.id_column is not None

    @property
    def is_lenient(self) -> bool:
        """Whether an invalid value is read as a missing one."""
        return self.invalid_rows != "refuse"

    def is_id(self, column: str, mapping: SiteTask) -> bool:
        """Whether a name refers to the ID column, in any spelling that the reader accepts."""
        return self.id_column is not None and _own(column, mapping) == _own(self.id_column, mapping)

    def unlisted(self, columns: Iterable[str], mapping: SiteTask) -> tuple[str, ...]:
        """Return the names that refer neither to an allowed column nor to the ID column."""
        if self.columns is None:
            return ()
        allowed = {_own(name, mapping) for name in self.columns}
        return tuple(name for name in columns if _own(name, mapping) not in allowed and not self.is_id(name, mapping))

    def spelling(self, column: str, mapping: SiteTask) -> str:
        """Return the name to look up in the file: the owner's spelling, because a table may have both Age and age."""
        own = mapping.of(column)[0]
        declared = [mapping.of(name)[0] for name in (self.id_column, *(self.columns or ())) if name is not None]
        return own if own in declared else next((name for name in declared if _key(name) == _key(own)), own)

    def check_columns(self, values: Iterable[str], keys: Iterable[str], mapping: SiteTask) -> None:
        """Refuse columns that the owner has not allowed.

        Args:
            values: The columns whose values reach a model or a statistic.
            keys: The columns that only group rows or name files; the ID column may be one.
            mapping: The site's own column names.

        Raises:
            TaskError: Naming the columns as the run file does.
        """
        values = list(values)
        if identifier := next((name for name in values if self.is_id(name, mapping)), None):
            raise TaskError(
                f"column {identifier} is the site's id_column, so it cannot be a feature or a target",
                hint="leave it out; only task.group may name it",
                public=True,
            )
        if unlisted := self.unlisted([*values, *keys], mapping):
            raise TaskError(
                f"the site's owner has not allowed the column{'s' * (len(unlisted) > 1)} {', '.join(unlisted)}",
                hint="use other columns, or ask the owner",
                public=True,
            )

    def check_group(self, group: str | None, mapping: SiteTask) -> None:
        """Refuse a ``task.group`` other than the ID column, because the number of groups is released without noise.

        Raises:
            TaskError: If the owner has declared another ID column, or none although differential privacy applies.
        """
        if not group or self.is_id(group, mapping):
            return
        if self.id_column is not None:
            raise TaskError(
                f"task.group is {group}, but the site's owner has declared {self.id_column} as id_column",
                hint=f'set task.group = "{self.id_column}"',
                public=True,
            )
        if self.is_private and self.owner_defines_people:
            raise TaskError(
                f"task.group is {group}, but under differential privacy only the site's owner may identify people",
                hint="ask the owner to set id_column",
                public=True,
            )

    def encode(self) -> str:
        """Encode the restrictions as one base64 string, for Flower's node config."""
        return base64.urlsafe_b64encode(json.dumps(to_dict(self)).encode()).decode()

    @classmethod
    def decode(cls, text: str, *, ignores_unknown: bool = False) -> DataAccess:
        """Decode the result of ``encode``. A reader that enforces the restrictions must not ignore an unknown one."""
        values = dict(json.loads(base64.urlsafe_b64decode(text)))
        if ignores_unknown:
            values = {field.name: values[field.name] for field in dataclasses.fields(cls) if field.name in values}
        return load(cls, values)


def is_inside(root: Path, path: Path) -> bool:
    """Whether a path is ``root`` or below it, after resolving symbolic links and ``..`` in both."""
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(root))


def check_inside(root: Path, path: Path) -> None:
    """Refuse a file of a dataset that is a symbolic link to somewhere else.

    Raises:
        TaskError: Its public text names no path.
    """
    if not is_inside(root, path):
        raise TaskError(
            f"{path} is a symbolic link that leads out of {root}",
            hint="copy the files into the dataset, or use hard links or a mount",
            public="a symbolic link leads out of the site's dataset",
        )


def check_links(root: Path) -> None:
    """Apply ``check_inside`` to every symbolic link below a directory. The reader reports an unreadable one."""
    try:
        entries = list(os.scandir(root))
    except OSError:
        return
    for entry in entries:
        if entry.is_symlink():
            check_inside(root, Path(entry.path))
        elif entry.is_dir():
            check_links(Path(entry.path))


def _own(column: str, mapping: SiteTask) -> str:
    return _key(mapping.of(column)[0])


def _key(name: str) -> str:
    from fl.data.tables.words import normalise  # the package imports this module

    return normalise(name)
