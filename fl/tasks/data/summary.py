"""The summary of a site's data that ``fl data inspect`` shows to the site's owner.

It contains data values, so it is printed at the site and never sent.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from fl.data import data_warnings
from fl.errors import FLError
from fl.tasks.data import batches, holdout_marks
from fl.tasks.data.loading import loaders

if TYPE_CHECKING:
    from fl.tasks.interface.site import DataSource, Site


@dataclasses.dataclass(frozen=True, kw_only=True)
class ColumnSummary:
    """Summary of one input column."""

    name: str
    what: str
    """The column's type: number, date, yes or no, or category."""
    missing: int = 0
    lowest: Any = None
    highest: Any = None
    values: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The count of each value, for a column with few values."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class DataSummary:
    """Summary of the data that a run would read at a site."""

    training: int = 0
    """The number of training examples."""
    evaluation: int = 0
    """The number of evaluation examples."""
    groups: int | None = None
    """The number of groups, such as patients, if the run file defines groups."""
    classes: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The number of examples per class."""
    columns: tuple[ColumnSummary, ...] = ()
    notes: tuple[str, ...] = ()
    """Notes on how the data was read, what was skipped, and suggested settings."""
    warnings: tuple[str, ...] = ()
    """Values that are readable but suspicious; ``check_data`` fills this."""
    refused: tuple[str, ...] = ()
    """Errors that would exclude the site from a run; empty if it can take part."""


class _Summarising(Protocol):
    def data_summary(self, site: Site) -> DataSummary: ...


def check_data(task: _Summarising, site: Site) -> DataSummary:
    """Return a task's summary of a site's data, with the warnings raised while reading it."""
    with data_warnings.collect() as found:
        summary = task.data_summary(site)
    return dataclasses.replace(summary, warnings=(*summary.warnings, *(warning.message for warning in found)))


def summarise(task: DataSource, site: Site) -> DataSummary:
    """Read and count all of a site's training and evaluation examples; this works for any task."""
    counts, classes, refused = [], Counter[str](), []
    names = dict(enumerate(map(str, getattr(task, "classes", ()))))  # class names, if the task has them
    for purpose in ("training", "evaluation"):
        number = 0
        try:
            with holdout_marks.require_applied(task, site):
                dataset = loaders.read(task, site, purpose)
            number = batches.count(dataset, f"site {site.id}", purpose, may_be_empty=purpose == "evaluation")
            for warning in loaders.warnings_of(task, dataset):
                data_warnings.warn(warning, public=warning)
            for label in _labels(dataset):
                classes[names.get(label, str(label))] += 1
        except Exception as err:  # a researcher's task may raise anything
            refused.append(format_error(err))
        counts.append(number)
    training, evaluation = counts
    return DataSummary(
        training=training,
        evaluation=evaluation,
        classes=dict(sorted(classes.items())),
        refused=tuple(dict.fromkeys(refused)),
    )


def format_error(err: Exception) -> str:
    """Format an error and its hint as one line."""
    if isinstance(err, FLError):
        return err.message_with_hint
    return f"{type(err).__name__}: {' '.join(str(err).split())}"


def _labels(dataset: Any) -> Iterator[int]:
    """Yield each example's class if targets are scalar integers. Every example is read in either case."""
    size = dataset.batch_size if isinstance(dataset, loaders.Batched) else None
    for _, targets in batches.batches(dataset, size or 256):
        if getattr(targets, "ndim", 0) == 1 and not targets.is_floating_point():
            yield from targets.tolist()
