"""Where a site's sandboxes are, and the removal of what their code has left."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import os
import tempfile
from pathlib import Path

from fl.system.files.trees import remove_tree
from fl.system.machine.portable import SHARED_MEMORY


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """The settings that all sandboxes of an executor share."""

    home: Path
    """The state directory, of which custom code reaches only its own parts."""
    temporary_mib: int | None = None
    name: str = ""
    """Tells them from those of another executor of the same site."""

    @property
    def prefix(self) -> str:
        """The start of the names of their directories outside the state directory."""
        return f"fl-{hashlib.sha256(os.fsencode(self.home.resolve() / self.name)).hexdigest()[:8]}."

    def clear(self) -> None:
        """Delete those directories, which a killed runner leaves."""
        for parent in (tempfile.gettempdir(), SHARED_MEMORY):
            for path in Path(parent).glob(f"{self.prefix}*"):
                with contextlib.suppress(OSError):
                    if path.lstat().st_uid == os.geteuid():
                        remove(path)


def remove(path: Path) -> None:
    """Delete a file or a tree that custom code has written, if there is one."""
    with contextlib.suppress(OSError, RecursionError):
        if path.is_dir():
            remove_tree(path)
        else:
            path.unlink()
