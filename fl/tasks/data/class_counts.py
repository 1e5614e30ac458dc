"""Counts a site's training examples per class, from which the server computes balanced class weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import numpy.typing as npt

from fl.arrays import I64
from fl.errors import TaskError
from fl.metrics.pooled import MAX_CLASSES, OUTPUTS, class_sum_name
from fl.tasks.data import batches
from fl.tasks.data.loading import dtypes, loaders, structure
from fl.tasks.data.units import Part, protected_people
from fl.tasks.interface.site import DataSource, Site
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose

if TYPE_CHECKING:
    from torch.utils.data import Dataset

_NO_LABEL = "classes cannot be counted: each example needs exactly one class label"


def count_classes(task: DataSource, site: Site) -> tuple[int, dict[str, float]]:
    """Return a site's number of training examples, and its class counts as named sums.

    Raises:
        TaskError: If the data is missing or invalid, or its targets are not classes.
    """
    part = "evaluation" if site._only_tests else "training"
    dataset = loaders.read(task, site, part)
    num_examples = batches.count(dataset, f"site {site.id}", part)
    counts = count(task, dataset)
    sums = {class_sum_name(label): float(number) for label, number in enumerate(counts)}
    return num_examples, {OUTPUTS: float(len(counts) * num_examples), **sums}


def count(task: DataSource, dataset: Dataset[Any], *, ignored: int | None = None) -> tuple[int, ...]:
    """Count the examples of each of the model's classes, except those with the label ``ignored``.

    Raises:
        TaskError: If the targets are not classes.
    """
    import torch

    with deterministic(0, choose("cpu"), 1), torch.no_grad():
        inputs, targets = next(batches.batches(loaders.head(dataset), 1))
        if not structure.has_targets(targets):
            raise TaskError(_NO_LABEL, public=True)
        model = task.model().eval()
        convert = dtypes.Converter(model)
        scores, _ = task.predictions(convert.attempt(lambda: structure.call_model(model, convert(inputs))), targets)
        targets_N = _targets(dataset)
    if hasattr(task, "_binary_outputs") and targets_N.size == len(targets_N):
        targets_N = (targets_N.ravel() > 0.5).astype(np.int64)
    classes = scores.shape[1] if scores.dim() == 2 else 0
    if scores.numel() == len(scores):
        hint = "for a single logit z, return torch.stack([0 * z, z], 1) from the task's predictions method"
        raise TaskError("classes cannot be counted: the model has only one output", hint=hint, public=True)
    if classes < 2 or targets_N.ndim != 1 or targets_N.dtype.kind not in "iu":
        raise TaskError(_NO_LABEL, public=True)
    if classes > MAX_CLASSES:
        raise TaskError(f"classes cannot be counted: there are {classes}, but the limit is {MAX_CLASSES}", public=True)
    targets_N = targets_N if ignored is None else targets_N[targets_N != ignored]
    if targets_N.min(initial=0) < 0 or targets_N.max(initial=0) >= classes:
        raise TaskError(f"classes cannot be counted: a label is outside the model's {classes} classes", public=True)
    return tuple(np.bincount(targets_N, minlength=classes).tolist())


def classes_and_people(task: Any, site: Site, *parts: Part) -> tuple[I64, npt.NDArray[Any]] | None:
    """Return the class and the person of each example, if the owner's ``data.min_cell`` counts people."""
    classes, people = [], []
    for part in parts:
        people_N = protected_people(task, site, part)
        if people_N is None or (classes_N := _targets(loaders.read(task, site, part))).shape != people_N.shape:
            return None
        classes.append(classes_N.astype(np.int64))
        people.append(people_N)
    return np.concatenate(classes), np.concatenate(people)


def balanced(counts: Sequence[int]) -> tuple[float, ...]:
    """Return class weights that give each class the same total weight, and average 1 over the examples.

    Examples:
        >>> balanced((90, 10))
        (0.5555555555555556, 5.0)
    """
    num_present = sum(1 for count in counts if count)
    return tuple(sum(counts) / (num_present * count) if count else 1.0 for count in counts)


def _targets(dataset: Any) -> I64:
    """Return all targets, without reading the inputs if the dataset has ``targets``, as torchvision's do."""
    from torch.utils.data import TensorDataset

    if type(dataset) is TensorDataset:
        return dataset.tensors[-1].numpy()
    if isinstance(dataset, loaders.Batched) and dataset.collate:
        found = [np.asarray(targets) for _, targets in batches.batches(cast("Any", dataset), 1)]
        return np.concatenate(found) if found[0].ndim == 1 else found[0]
    if (targets := loaders.listed_targets(dataset)) is not None:
        return targets
    return np.asarray([np.asarray(structure.split(dataset[place])[1]) for place in range(len(dataset))])
