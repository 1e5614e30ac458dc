"""The content of a run's work directory, which is the same on a host, in a task pod and in a simulation.

::

    files/            what the task has written; the task gets this path
    baseline/         the same for the training of a local baseline
    data-version      a digest of the metadata of the data that those files came from
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from fl.system.files import write_atomic
from fl.system.files.file_errors import writing
from fl.system.files.trees import remove_tree
from fl.tasks.runtime.file_changes import metadata_digest

FILES = "files"
BASELINE = "baseline"
VERSION = "data-version"


def renew(root: Path, data: Path | None) -> bool:
    """Create the directory, or empty it if the data may have changed. Return whether it is new in either way.

    Raises:
        StorageError: If that fails.
    """
    version = metadata_digest(data.absolute()) if data else ""
    with contextlib.suppress(OSError, ValueError):
        if (root / VERSION).read_text("ascii") == version and (root / FILES).is_dir():
            return False
    with writing(root):
        if root.exists():
            remove_tree(root)
        root.mkdir(mode=0o700, parents=True)
        (root / FILES).mkdir()
    if version is not None:  # otherwise there are too many files to notice a change
        write_atomic(root / VERSION, version)
    return True


def link_beside(received: Path) -> Path:
    """Return the symbolic link through which the input file of a task names its work directory."""
    return received.with_suffix(".work")


def too_large(limit_mib: int) -> str:
    """Return the reason for ending a task. It may leave the site."""
    return f"the run's work directory exceeds the {limit_mib:,} MiB that the site allows (work_mib)"
