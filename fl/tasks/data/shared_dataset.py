"""A dataset that simulations and ``fl up`` divide among sites, including the test file or folder of a ``[holdout]``."""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import I64
from fl.data.groups import Groups
from fl.data.holdout import DEFAULT, Holdout
from fl.errors import ConfigError, TaskError
from fl.tasks.base import Task


@dataclasses.dataclass(frozen=True)
class SharedDataset:
    """A task's examples in ``source``, or in its default dataset. Those of a test file or folder are numbered last."""

    task: Task
    source: Path | None = None
    holdout: Holdout = DEFAULT

    @functools.cached_property
    def _sources(self) -> Sequence[Path | None]:
        path = self.source or getattr(self.task, "path", None)
        if self.holdout.entry is None or not isinstance(path, Path):
            return [self.source]
        from fl.data.tables.holdout_rows import shared_entries

        return shared_entries(self.holdout, path)

    @functools.cached_property
    def _labels(self) -> Sequence[npt.NDArray[Any]]:
        return [self.task.labels(source) for source in self._sources]

    def labels(self) -> npt.NDArray[Any]:
        """Return each example's label; see ``Task.labels``."""
        return self._labels[0] if len(self._labels) == 1 else np.concatenate(self._labels)

    def groups(self) -> npt.NDArray[Any] | None:
        """Return each example's group; see ``Task.example_groups``."""
        first, *others = (self.task.example_groups(source) for source in self._sources)
        if first is None or not others or others[0] is None:
            return first
        return np.concatenate([Groups(first).of_example, len(first) + Groups(others[0]).of_example])

    def partition_by(self, column: str) -> dict[str, I64]:
        """Return the examples of each site that a column names.

        Raises:
            ConfigError, TaskError: If the column is missing, has a blank or too many values, or is a model input.
        """
        from fl.data.site_naming import partition_by_value
        from fl.data.tables.words import normalise

        if normalise(column) == normalise(self.holdout.column or ""):
            raise ConfigError(
                f"the column {column} names the sites and is also holdout.column, so a site could not train",
                hint="to test on a whole site, use leave-one-site-out validation",
            )
        values = [value for source in self._sources for value in self.task.example_column(source, column)]
        return partition_by_value(values, column)

    def write_shard(self, indices: I64, directory: Path) -> None:
        """Write examples as a site's data directory, in which the holdout finds the same test set.

        Raises:
            TaskError: If the task cannot write such a directory.
        """
        holdout, task = self.holdout, self.task
        if holdout.column is not None and "columns" in inspect.signature(task.write_shard).parameters:
            task.write_shard(self.source, indices, directory, columns=[holdout.column])  # type: ignore[call-arg]
            return
        if len(self._sources) == 1:
            task.write_shard(self.source, indices, directory)
            return
        num_training = len(self._labels[0])
        parts = (indices[indices < num_training], indices[indices >= num_training] - num_training)
        for source, part in zip(self._sources, parts, strict=True):
            assert source is not None
            (folder := directory / source.name).mkdir()
            task.write_shard(source, part, folder)
            if holdout.file:
                if len(written := list(folder.iterdir())) != 1:
                    raise TaskError(f"the task {type(task).__name__} cannot divide holdout.file among sites")
                moved = written[0].rename(directory / f".{written[0].name}")
                folder.rmdir()
                moved.rename(directory / f"{source.name.partition('.')[0]}{written[0].suffix}")
