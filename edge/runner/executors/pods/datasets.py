"""Decides which part of the site's volumes a task pod mounts, and whether its image must support named datasets.

The runner's pod does not mount the data, so paths are compared as text. A dataset inside a volume becomes a
``subPath`` mount at its own path. The kubelet refuses a ``subPath`` that leaves its volume through a symbolic link,
and a link inside the dataset cannot reach other data, because the pod has no other data.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath

from edge.runner.task import clientapp
from fl.data.access import DataAccess
from fl.errors import RefusedError


@dataclasses.dataclass(frozen=True, slots=True)
class Mount:
    """A read-only mount of one of the site's data volumes."""

    volume: str
    path: str
    sub_path: str = ""


def mounts_for(
    mounts: Mapping[str, str], dataset_path: Path | None, model_dirs: Sequence[str] = ()
) -> tuple[Mount, ...]:
    """Return the mounts that show a dataset at its path, and no other data.

    Args:
        mounts: The mount path of each volume, by name.
        dataset_path: The dataset's directory or file; ``None`` mounts all volumes.
        model_dirs: The policy's directories of base models, and the wheelhouse. Those on no volume are assumed to be
            in the image.

    Raises:
        RefusedError: If the dataset is on none of the volumes.
    """
    if dataset_path is None:
        return tuple(Mount(name, path) for name, path in mounts.items())
    found = _mounts_of(mounts, PurePosixPath(dataset_path))
    if not found:
        raise RefusedError(
            "the dataset is on none of the volumes that this site mounts in task pods",
            hint="the site's owner must give the dataset a path in one of the mounts of pods.toml",
        )
    found += [mount for directory in model_dirs for mount in _mounts_of(mounts, PurePosixPath(directory))]
    return tuple(dict.fromkeys(found))


def _mounts_of(mounts: Mapping[str, str], path: PurePosixPath) -> list[Mount]:
    """Return a sub-path of the innermost volume that contains ``path``, and the volumes at or below ``path``."""
    if ".." in path.parts:
        return []
    roots = {name: PurePosixPath(root) for name, root in mounts.items()}
    found = [Mount(name, str(root)) for name, root in roots.items() if root.is_relative_to(path)]
    containing = [name for name, root in roots.items() if path.is_relative_to(root)]
    innermost = max(containing, key=lambda name: len(roots[name].parts), default=None)
    if innermost is not None and roots[innermost] != path:
        found.insert(0, Mount(innermost, str(path), str(path.relative_to(roots[innermost]))))
    return found


def access_of(message_file: Path) -> DataAccess:
    """Return the owner's restrictions from the node config in a task's input file."""
    return clientapp.read_node_config(message_file).access
