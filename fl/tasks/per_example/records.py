"""A site's records with their privacy units, and the result of a sum over them.

Shape letters: N records, P trained parameters, M metrics.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
from torch.utils.data import Dataset, Subset, TensorDataset

from fl.arrays import F64, I64
from fl.errors import TaskError
from fl.tasks import shards
from fl.tasks.base import Site, Task
from fl.tasks.data import batches, units
from fl.tasks.data.loading import batch_keys, dtypes, loaders
from fl.tasks.data.loading.worker_settings import WorkerSettings
from fl.tasks.user_code import seeds


@dataclasses.dataclass(frozen=True, slots=True)
class RecordSum:
    """A sum over records."""

    vector: F64
    """Shape ``(P,)`` for gradients and ``(M,)`` for metrics."""

    num_examples: int
    """The number of records or patients in the sum."""

    names: tuple[str, ...] = ()
    """The tensors whose gradients these are, in order."""


@dataclasses.dataclass(frozen=True, slots=True)
class Records:
    """A dataset together with the privacy unit of each record."""

    dataset: Dataset[Any]

    owners_N: I64
    """Each record's privacy unit (the record itself, or its patient), numbered from 0 without gaps."""

    workers: WorkerSettings | None = dataclasses.field(default=None, kw_only=True)

    @classmethod
    def of(cls, task: Task, site: Site, part: shards.Part, protects: str = "record") -> Records:
        """Load a site's training or evaluation records.

        Raises:
            TaskError: If there are no training records, or the task's patients do not match ``protects``.
        """
        task.check_private()
        patients = seeds.identifiers(task.patients, site, part)
        check_unit(protects, has_patients=patients is not None)
        data = loaders.read(task, site, part)
        dataset = as_records(task, data)
        is_lazy_loader = isinstance(data, loaders.Batched) and type(data.dataset) is not TensorDataset
        workers = data.workers if is_lazy_loader else None
        number = batches.count(dataset, f"site {site.id}", part) if part == "training" else len(dataset)
        rows = units.owners(task, site, part, protects, number)
        if patients is None:
            owners_N = np.arange(number) if rows is None else np.unique(rows, return_inverse=True)[1]
            return cls(dataset, owners_N, workers=workers)
        if np.shape(patients) != (number,):
            raise TaskError(f"the task's patients method must return one patient for each {part} example", public=True)
        if (
            part == "evaluation"
            and np.isin(patients, np.asarray(seeds.identifiers(task.patients, site, "training"))).any()
        ):
            raise TaskError(
                "a patient has examples for training and for evaluation, and would count twice",
                hint="divide them with fl.tasks.shards.divide(…, groups=…)",
                public=True,
            )
        return cls(dataset, np.unique(patients, return_inverse=True)[1], workers=workers)

    def __len__(self) -> int:
        """Return the number of privacy units."""
        return int(self.owners_N.max(initial=-1)) + 1

    def disjoint_part(self, turn: int, turns: int, seed: int) -> Records:
        """Return part ``turn`` of ``turns`` equal, disjoint parts of the privacy units, drawn from a secret seed."""
        is_in = np.random.default_rng(seed).permutation(len(self)) % turns == turn
        places = np.flatnonzero(is_in[self.owners_N])
        whole = self.dataset
        part = TensorDataset(*whole[places]) if type(whole) is TensorDataset else Subset(whole, places.tolist())
        return Records(part, np.unique(self.owners_N[places], return_inverse=True)[1], workers=self.workers)


def as_records(task: Task, data: Any) -> Any:
    """Return a task's data as a plain dataset in the model's dtype, or refuse its sampler or collate function."""
    loaders.check_private(task, data)
    if isinstance(data, loaders.Batched):
        data = batch_keys.selected(task, Subset(data.dataset, data.rows))
    return dtypes.converted(task, data)


def check_unit(protects: str, *, has_patients: bool) -> None:
    """Check that the privacy unit matches the data: ``patient`` needs patient ids, and ``record`` forbids groups.

    Raises:
        TaskError: The hint names the setting to change.
    """
    if protects == "patient" and not has_patients:
        raise TaskError(
            'privacy.protects is "patient", but the task does not identify the patient of each example',
            hint="set task.group, or implement the task's patients method",
            public=True,
        )
    if protects == "record" and has_patients:
        raise TaskError(
            "task.group splits a site's examples by patient, so the split depends on every record",
            hint='set privacy.protects = "patient", or leave it out',
            public=True,
        )
