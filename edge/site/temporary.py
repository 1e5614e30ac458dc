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
from fl.system._file_errors import writing
from fl.system._handles import open_descriptor
from fl.system._trees import remove_tree


@contextlib.contextmanager
def temporary_directory(home: Home, site_id: str) -> Iterator[Path]:
    """Yield a new directory, and delete it afterwards. Hold the site's lock, because earlier ones are deleted too.

    Raises:
        StorageError: If it cannot be created.
    """
    digest = hashlib.sha256(os.fsencode(home.path.resolve() / site_id)).hexdigest()
    prefix = f"fl-{digest[:8]}-"
    with writing(Path("$TMPDIR")):
        path = Path(tempfile.mkdtemp(prefix=prefix))
    for earlier in set(path.parent.glob(f"{prefix}*")) - {path}:  # a kill of all processes leaves one
        _remove(earlier)
    try:
        with open_descriptor(path, os.O_RDONLY, lock=True):  # systemd-tmpfiles skips a locked directory
            yield path
    finally:
        _remove(path)


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        if path.lstat().st_uid == os.geteuid():
            remove_tree(path)
