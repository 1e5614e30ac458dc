"""The tasks' ``TMPDIR``, which is the site's own so that it can be erased.

It is not in the state directory, where its path could be too long for the Unix sockets of ``multiprocessing``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from edge.home import Home
from edge.runner.executors.warm.place import Place
from fl.system.files.file_errors import writing
from fl.system.files.trees import remove_tree
from fl.system.handles import open_descriptor

_LONGEST_PATH = 36
"""A socket's path has 107 bytes. A sandbox, a task, a script and ``multiprocessing`` add the rest."""
_LINKS = Path("/tmp")  # noqa: S108


@contextlib.contextmanager
def temporary_directory(home: Home, site_id: str) -> Iterator[Path]:
    """Yield a new directory or a shorter link to it, and delete it afterwards.

    Hold the site's lock, because earlier ones are deleted too.

    Raises:
        StorageError: If it cannot be created.
    """
    digest = hashlib.sha256(os.fsencode(home.path.resolve() / site_id)).hexdigest()
    prefix = f"fl-{digest[:8]}-"
    with writing(Path("$TMPDIR")):
        path = Path(tempfile.mkdtemp(prefix=prefix))
    for earlier in {*path.parent.glob(f"{prefix}*"), *_LINKS.glob(f"{prefix}*")} - {path}:  # a kill leaves them
        _remove(earlier)
    short = path
    if len(os.fsencode(path)) > _LONGEST_PATH:
        with contextlib.suppress(OSError):  # only loader workers need it
            (_LINKS / path.name).symlink_to(path)
            short = _LINKS / path.name
    try:
        with open_descriptor(path, os.O_RDONLY, lock=True):  # systemd-tmpfiles skips a locked directory
            yield short
    finally:
        _remove(short)
        _remove(path)
        Place(home=home.path).clear()  # the shared memory of custom code


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        if path.lstat().st_uid == os.geteuid():
            remove_tree(path)
