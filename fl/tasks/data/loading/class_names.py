"""Ensures that a label means the same class at every site, if a dataset numbers its classes as ``ImageFolder`` does."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fl.data import data_warnings
from fl.errors import FaultError
from fl.system.text import join_names
from fl.tasks.interface.site import Site
from fl.tasks.user_code import seeds

DIFFERENT = "the dataset's classes differ from the task's, so a label may mean another class than at other sites"
UNLISTED = "the dataset numbers the classes that it finds, so a label may mean another class than at other sites"

_LIST_HINT = "list all classes: classes=[…] in from_datasets, or an option classes of the task"
_NUMBER_HINT = "list the dataset's names in classes, and number them in that order; for ImageFolder, use find_classes"


@dataclasses.dataclass(frozen=True)
class _Numbering:
    labels: Mapping[str, int]
    is_fixed: bool
    """Whether it is the same wherever the dataset is read."""


class Renumbered:
    """A dataset of tuples that end with a label, with the labels of the task's ``classes``."""

    def __init__(self, dataset: Any, classes: Sequence[str]) -> None:
        self.dataset = dataset
        self.classes = list(classes)
        self._labels = {int(label): self.classes.index(str(name)) for name, label in dataset.class_to_idx.items()}

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> tuple[Any, ...]:
        *inputs, label = self.dataset[index]
        return *inputs, label + (self._labels[int(label)] - int(label))  # keeps the label's type


def renumbered(dataset: Any, classes: Sequence[Any]) -> Any:
    """Return a dataset with the labels of ``classes``; itself if it has them, or if ``check`` has to refuse it."""
    from torch.utils.data import ConcatDataset, Subset

    if type(dataset) is Subset:
        whole = renumbered(dataset.dataset, classes)
        return dataset if whole is dataset.dataset else Subset(whole, dataset.indices)
    if type(dataset) is ConcatDataset:
        parts = [renumbered(part, classes) for part in dataset.datasets]
        is_same = all(new is old for new, old in zip(parts, dataset.datasets, strict=True))
        return dataset if is_same else ConcatDataset(parts)
    names = list(map(str, classes))
    with contextlib.suppress(Exception):  # these attributes may have any other meaning
        labels = {str(name): label for name, label in dataset.class_to_idx.items()}
        if getattr(dataset, "target_transform", None) or all(names.index(it) == labels[it] for it in labels):
            return dataset
        result = Renumbered(dataset, names)
        with seeds.unchanged():
            example = dataset[0]
        if isinstance(example, tuple) and int(example[-1]) in labels.values():
            return result
    return dataset


def check(task: Any, dataset: Any, site: Site) -> None:
    """Refuse labels that may have other names at other sites. Only the site's log has the dataset's names.

    Raises:
        FaultError: If they differ from the task's ``classes``, or nothing shows that all sites number them alike.
    """
    numberings = _numberings(dataset)
    if not numberings:
        return
    is_shared = _are_held_alike(task)
    listed = getattr(task, "classes", None) or getattr(getattr(task, "_reader", None), "classes", None)
    if not isinstance(listed, list | tuple) or not listed:
        # The first round decides, because all sites have the same code. Reading it prevents keeping the data.
        if not (is_shared or all(numbering.is_fixed for numbering in numberings)) and site.round <= 1:
            raise FaultError(UNLISTED, hint=_LIST_HINT, public=True)
        return
    expected = {str(name): label for label, name in enumerate(listed)}
    for numbering in numberings:
        may_be_renamed = is_shared or numbering.is_fixed  # such as the digits of MNIST, which it calls "0 - zero"
        compared = {name: label for name, label in numbering.labels.items() if name in expected or not may_be_renamed}
        if wrong := [f"{name} as {label}" for name, label in compared.items() if expected.get(name) != label]:
            data_warnings.refuse(f"{DIFFERENT} (it has {join_names(wrong)})", public=DIFFERENT, hint=_NUMBER_HINT)


def _are_held_alike(task: Any) -> bool:
    """Whether a task holds all its data, and one dataset's numbering includes those of all others."""
    from torch.utils.data import DataLoader

    held = getattr(task, "_held_data", None)
    if not held or len(held) < len(task._parts):
        return False
    sources = [one for data in held.values() for one in (data.values() if isinstance(data, dict) else [data])]
    datasets = [source.dataset if isinstance(source, DataLoader) else source for source in sources]
    found = [set(numbering.labels.items()) for dataset in datasets for numbering in _numberings(dataset)]
    return all(pairs <= max(found, key=len) for pairs in found)


def _numberings(dataset: Any) -> list[_Numbering]:
    with contextlib.suppress(Exception):  # these attributes may have any other meaning
        return [numbering for numbering in _find(dataset) if numbering.labels]
    return []


def _find(dataset: Any) -> Iterator[_Numbering]:
    """Yield the labels of each dataset below subsets and concatenations. Any other wrapper may renumber them."""
    from torch.utils.data import ConcatDataset, Subset

    if type(dataset) is Subset:
        yield from _find(dataset.dataset)
    elif type(dataset) is ConcatDataset:
        for part in dataset.datasets:
            yield from _find(part)
    elif indices := _indices(dataset):
        transform = getattr(dataset, "target_transform", None) or int
        with seeds.unchanged():
            labels = {str(name): int(transform(index)) for name, index in indices.items()}
        yield _Numbering(labels, _is_fixed(dataset))


def _indices(dataset: Any) -> Mapping[Any, int]:
    classes = getattr(dataset, "classes", ())
    if len(set(map(str, classes))) < len(classes):  # each example's class
        return {}
    if indices := getattr(dataset, "class_to_idx", None):
        return dict(indices)
    are_names = all(isinstance(name, str) for name in classes)  # numbers may be the labels
    return {name: index for index, name in enumerate(classes)} if are_names else {}


def _is_fixed(dataset: Any) -> bool:
    """Whether the list is a constant of the dataset's class, or that of a public dataset such as CIFAR-10."""
    modules = [cls.__module__ for cls in type(dataset).__mro__]
    is_public = modules[0].startswith("torchvision.datasets.") and "torchvision.datasets.folder" not in modules
    is_constant = isinstance(getattr(type(dataset), "classes", None), list | tuple) and "classes" not in vars(dataset)
    return is_public or is_constant
