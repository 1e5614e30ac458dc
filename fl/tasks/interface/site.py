"""The ``Site`` object that tasks receive, and the subset of ``Task`` that data inspection needs."""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.data.holdout import holdout_of, parse_split
from fl.errors import TaskError
from fl.system.files import convert_paths
from fl.tasks.interface import site_hooks
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.training import TrainingConfig


@dataclasses.dataclass(frozen=True, slots=True)
class Site:
    """The site on which a task runs: its name, and where its data is."""

    id: str
    """The site's name."""

    data_dir: Path | None = None
    """The site's data directory. If it is set, a task reads no other data."""

    partition_id: int = 0
    """Without a ``data_dir``: the index of the site's partition of the task's shared dataset, from 0."""

    num_partitions: int = 1
    """Without a ``data_dir``: the number of partitions of the shared dataset."""

    examples: npt.NDArray[np.int64] | None = dataclasses.field(default=None, compare=False, repr=False)
    """Without a ``data_dir``: the site's examples in the shared dataset, as sorted indices into ``Task.labels``. It
    takes precedence over ``partition_id``."""

    task: SiteTask = dataclasses.field(default_factory=SiteTask, hash=False, repr=False)
    """With a ``data_dir``: the site's own column names, units and codes, from ``site.toml``."""

    secret: int = dataclasses.field(default=0, repr=False)
    """Under differential privacy, a key that only the site knows, for the train/evaluation split; otherwise 0."""

    split: str = "hash"
    """The run's train/evaluation split, which ``fl.tasks.shards.divide`` applies: ``hash``, ``keys``, ``position``,
    or the result of ``fl.data.holdout.Holdout.as_split``."""

    access: DataAccess = dataclasses.field(default_factory=DataAccess, repr=False)
    """What the owner has declared about the dataset in ``data_dir``."""

    round: int = dataclasses.field(default=0, compare=False, repr=False)
    """The round of the current request, from 1; 0 outside the rounds."""

    state: SiteState = dataclasses.field(default_factory=SiteState, compare=False, repr=False)
    """What the site keeps between the rounds of this run; see ``run.site_state``. Outside a run it is empty."""

    num_rounds: int = dataclasses.field(default=0, compare=False, repr=False, kw_only=True)
    """The run's number of rounds; 0 outside a run."""

    work_dir: Path | None = dataclasses.field(default=None, compare=False, repr=False, kw_only=True)
    """With ``code.work_directory``: a directory whose files last for the run. It is not rolled back on a resume."""

    is_final_test: bool = dataclasses.field(default=False, repr=False, kw_only=True)
    """Whether the evaluation set is wanted for the run's final test, and not for validation. A task that reads its
    sets itself then returns its test set from ``evaluation_data``, and that set's ``patients``."""

    _training: TrainingConfig | None = dataclasses.field(default=None, compare=False, repr=False, kw_only=True)
    """The run file's ``[training]``, without a round's changes."""

    _interpreter: str = dataclasses.field(default="", compare=False, repr=False, kw_only=True)
    """The owner's interpreter for a script's ``task.environment``."""

    _run_secret: bytes = dataclasses.field(default=b"", compare=False, repr=False, kw_only=True)
    """The secret behind the random numbers of the run's custom code; empty if its seeds are public."""

    def __post_init__(self) -> None:
        convert_paths(self, "data_dir")

    @property
    def _only_tests(self) -> bool:
        """Whether the site is external, so that all its examples are the test set."""
        return holdout_of(self.split).fraction == 1

    def _for_final_test(self) -> Site:
        """Return the site whose evaluation set is its test set."""
        method, holdout = parse_split(self.split)
        split = holdout.final_test().as_split(method)
        return dataclasses.replace(self, split=split, is_final_test=True)

    def id_column(self, group: str | None) -> str | None:
        """Return the column that groups the rows: the run file's ``task.group``, or else the owner's ID column."""
        return group or self.access.id_column

    def split_column(self, group: str | None) -> str | None:
        """As ``id_column``, but the owner's column must not move the split of a model that was split by position."""
        return (group or None) if self.split == "position" else self.id_column(group)

    def people_column(self, group: str | None) -> str | None:
        """As ``id_column``, but the policy may forbid that the run file alone defines who is a person."""
        return None if self.access.owner_defines_people and self.access.id_column is None else self.id_column(group)

    def check_source(self) -> None:
        """Refuse to read ``task.path`` at a confined site.

        Raises:
            TaskError: If the site is confined and has no data directory.
        """
        if self.access.is_confined and self.data_dir is None:
            raise TaskError(
                f"site {self.id} has no dataset, and its policy does not allow reading task.path",
                hint="its owner can register one in the chart's values or with fl site dataset add",
                public=True,
            )


current: contextvars.ContextVar[Site | None] = contextvars.ContextVar("site", default=None)


def current_site() -> Site:
    """Return the site whose request is being computed, for ``Task.fit``, ``Task.loss`` and other methods without one.

    Raises:
        TaskError: Outside a site's request, for example during evaluation at the centre.
    """
    site = current.get()
    if site is None:
        raise TaskError(
            "current_site() was called outside a site's request",
            hint="call it in fit or loss; evaluation at the centre and export have no site",
            public=True,
        )
    return site


@contextlib.contextmanager
def use_site(site: Site) -> Iterator[None]:
    """Make ``current_site`` return ``site`` in this thread until the block ends."""
    token = current.set(site)
    try:
        with site_hooks.entered(site):
            yield
    finally:
        current.reset(token)


class DataSource(Protocol):
    """The methods of ``fl.tasks.Task`` that its default summary and survey use."""

    def train_data(self, site: Site) -> Any: ...
    def evaluation_data(self, site: Site) -> Any: ...
    def has_stable_split(self, site: Site) -> bool: ...
    def model(self) -> Any: ...
    def predictions(self, outputs: Any, targets: Any) -> tuple[Any, Any]: ...
