"""Test sets that the data marks by a column, a file or a folder, for ``fl.tasks.shards``.

Shape letters: N examples.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.data import data_warnings
from fl.data.holdout import Holdout, holdout_of
from fl.errors import TaskError
from fl.tasks.data.loading import loaders
from fl.tasks.interface.site import DataSource, Site

Mask = npt.NDArray[np.bool_]

LATER_ROWS_WARNING = (
    "some groups have examples both before and after holdout.since; their later examples are in neither set, so that "
    "no group is in both"
)


def of_custom_task(site: Site, columns: Mapping[str, Any] | None, paths: Sequence[Path] | None) -> Mask | None:
    """Return whether each example is marked as a test example; ``None`` if a hash decides.

    Raises:
        TaskError: If the task did not pass what the holdout needs, or a value is missing or invalid.
    """
    holdout = holdout_of(site.split)
    if holdout.hashed_fraction is not None:
        return None
    # These import the table readers, which a task that only needs the hash does not.
    from fl.data.tables import Table, holdout_rows
    from fl.data.tables.words import as_text, normalise

    if holdout.column is not None:
        if columns is None or holdout.column not in columns:
            raise _unsupported(f"the column {holdout.column} for holdout.column", "columns")
        import pyarrow as pa

        values = np.asarray(columns[holdout.column])
        values = values.astype("datetime64[D]") if values.dtype.kind == "M" else values
        texts = pa.array([as_text(value) for value in values.tolist()], pa.string())
        table = Table(site.data_dir or Path("task"), {holdout.column: texts}, keeps_empty=True)
        return holdout_rows.is_test(table, holdout)
    key = "holdout.file" if holdout.file else "holdout.folder"
    if paths is None or site.data_dir is None:
        raise _unsupported(f"the paths of its examples in a data directory for {key}", "paths")
    directory, entry = site.data_dir.absolute(), normalise(str(holdout.entry))

    def first_part(path: Path) -> str:
        is_inside = path.absolute().is_relative_to(directory)
        return "".join((path.absolute().relative_to(directory) if is_inside else path).parts[:1])

    is_test_N = np.array([normalise(first_part(Path(path))) == entry for path in paths], np.bool_)
    if not is_test_N.any():
        raise TaskError(f"site {site.id} has no example in {holdout.entry}, which {key} names", public=True)
    return is_test_N


def _unsupported(what: str, argument: str) -> TaskError:
    return TaskError(
        f"the task does not provide {what}",
        hint=f"a custom task passes {argument}=… to fl.divide; or use holdout.fraction",
        public=True,
    )


def keep_groups_whole(
    is_test_N: Mask, groups_N: npt.NDArray[Any] | None, holdout: Holdout, site: Site
) -> tuple[Mask, Mask]:
    """Return the test examples, and the examples that neither set may use.

    With ``since``, a group that has earlier examples stays in the training set and its later examples are not used.
    Moving the group instead would move examples that a model was trained on whenever new data arrives.

    Raises:
        TaskError: If a column's values, a file or a folder put a group in both sets.
    """
    if groups_N is None:
        return is_test_N, np.zeros_like(is_test_N)
    is_shared_N = is_test_N & np.isin(groups_N, np.asarray(groups_N)[~is_test_N])
    if is_shared_N.any() and holdout.since is None:
        problem = "examples both in the training set and in the test set that [holdout] names"
        raise TaskError(
            f"site {site.id} has {len(np.unique(np.asarray(groups_N)[is_shared_N])):,} group(s) with {problem}",
            hint="move all examples of each such group to one set; groups are defined by task.group or the id_column",
            public=f"site {site.id} has a group with {problem}",
        )
    if is_shared_N.any():
        data_warnings.warn(LATER_ROWS_WARNING, public=LATER_ROWS_WARNING)
    return is_test_N & ~is_shared_N, is_shared_N


applied_marks: contextvars.ContextVar[list[bool] | None] = contextvars.ContextVar("applied", default=None)
_verified: set[type] = set()
"""The tasks that are known to apply a holdout, so that this process does not read their data again."""


def note_applied() -> None:
    """Record for ``require_applied`` that the site's holdout was applied."""
    if (applied := applied_marks.get()) is not None:
        applied.append(True)


@contextlib.contextmanager
def require_applied(task: DataSource, site: Site) -> Iterator[None]:
    """Refuse a ``[holdout]`` that the task ignores; this is free if the enclosed code reads the site's data.

    Raises:
        TaskError: If the task chooses its evaluation set without ``divide``.
    """
    holdout, applied = holdout_of(site.split), list[bool]()
    is_external = site.is_final_test and site._only_tests  # a task with sets of its own then returns its test set
    if holdout.is_default or is_external or type(task) in _verified:
        yield
        return
    token = applied_marks.set(applied)
    try:
        yield
        # A task may cache its datasets, so without a call of ``divide``, look whether the holdout has any effect.
        if not applied and _has_same_size(task, site) and not applied:
            raise TaskError(
                "the run has a [holdout], but the task chooses its own evaluation set",
                hint="select its examples with fl.divide, or leave [holdout] out",
                public=True,
            )
        _verified.add(type(task))
    finally:
        applied_marks.reset(token)


def _has_same_size(task: DataSource, site: Site) -> bool:
    splits = (Holdout(fraction=1).as_split(), Holdout(fraction=0).as_split())
    try:
        sites = (dataclasses.replace(site, split=split) for split in splits)
        return len({len(loaders.read(task, asked, "evaluation")) for asked in sites}) == 1
    except Exception:
        if applied_marks.get():  # the task applied the holdout, and cannot build an empty set
            return False
        raise
