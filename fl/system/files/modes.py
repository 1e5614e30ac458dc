"""Restores the file modes of a state directory after the kubelet has applied a pod's ``fsGroup`` to its volume."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path


def restore_modes(directory: Path) -> list[Path]:
    """Make everything private that the group may write, and return what has changed.

    The kubelet adds 0660 to every file, after which keys are refused. Symbolic links are not followed.
    """
    changed = []
    for parent, _, names in os.walk(directory):
        for path in (Path(parent), *(Path(parent, name) for name in names)):
            with contextlib.suppress(OSError):  # another user's file stays as it is, and its reader reports that
                mode = path.lstat().st_mode
                # If the volume's root lost these bits, the kubelet would change all files again at the next start.
                if mode & stat.S_IWGRP and not stat.S_ISLNK(mode) and not os.path.ismount(path):
                    path.chmod(stat.S_IMODE(mode) & ~0o077)
                    changed.append(path)
    return changed
