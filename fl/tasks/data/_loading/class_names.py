"""Compares the classes that a dataset has found, as torchvision's ``ImageFolder`` does, with those of its task."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from fl.data import data_warnings
from fl.system._formatting import join_names
from fl.tasks._user_code import seeds

DIFFERENT = (
    "the dataset's classes differ from the task's, so a label may mean another class than at other sites; number "
    "them by the task's list, for ImageFolder by overriding find_classes"
)


def check(task: Any, dataset: Any) -> None:
    """Warn if a label has another name than in the task. Only the site's log has the dataset's names."""
    with contextlib.suppress(Exception):  # these attributes may have any other meaning
        listed = getattr(task, "classes", None) or task._reader.classes
        if not isinstance(listed, list | tuple) or not listed:
            return
        expected = {str(name): label for label, name in enumerate(listed)}
        are_unnamed = all(name == str(label) for name, label in expected.items())
        for labels in _labels_by_name(dataset):
            if are_unnamed and len(labels) == len(expected) and labels.keys().isdisjoint(expected):
                continue  # such as the digits of MNIST, which it calls "0 - zero"
            if wrong := [f"{name} as {label}" for name, label in labels.items() if expected.get(name) != label]:
                data_warnings.warn(f"{DIFFERENT} (it has {join_names(wrong)})", public=DIFFERENT)


def _labels_by_name(dataset: Any) -> Iterator[dict[str, int]]:
    """Yield the labels of each dataset below subsets and concatenations. Any other wrapper may renumber them."""
    from torch.utils.data import ConcatDataset, Subset

    if type(dataset) is Subset:
        yield from _labels_by_name(dataset.dataset)
    elif type(dataset) is ConcatDataset:
        for part in dataset.datasets:
            yield from _labels_by_name(part)
    elif hasattr(dataset, "classes") and len(set(map(str, dataset.classes))) == len(dataset.classes):
        indices = getattr(dataset, "class_to_idx", None)
        if not indices and all(isinstance(name, str) for name in dataset.classes):  # numbers may be the labels
            indices = {name: index for index, name in enumerate(dataset.classes)}
        transform = getattr(dataset, "target_transform", None) or int
        with seeds.unchanged():
            labels = {str(name): int(transform(index)) for name, index in (indices or {}).items()}
        yield labels
