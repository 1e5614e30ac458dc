"""``SecureSnapshot``: a simulated site's part of secure aggregation, as a value that a job can carry."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from fl.secagg.storage import AUTHORITY, IDENTITY
from fl.worker.secagg import LEDGER, SecureSite


@dataclasses.dataclass(frozen=True, slots=True)
class SecureSnapshot:
    """A copy of a simulated site's files and session. A stage that runs on the copy leaves the site unchanged.

    Attributes:
        files: The temporary keys and the ledger, by file name.
        memory, has_public_rounding: See ``SecureSite``.
    """

    files: Mapping[str, bytes] = dataclasses.field(repr=False)
    memory: Mapping[str, bytes] = dataclasses.field(repr=False)
    has_public_rounding: bool = False

    @classmethod
    def of(cls, secure: SecureSite) -> SecureSnapshot:
        """Copy a site."""
        paths = (secure.directory / name for name in (IDENTITY, AUTHORITY, LEDGER))
        files = {path.name: path.read_bytes() for path in paths if path.exists()}
        return cls(files, dict(secure.memory), secure.has_public_rounding)

    def restore(self, secure: SecureSite) -> None:
        """Overwrite a site with this copy."""
        for name, content in self.files.items():
            (secure.directory / name).touch(mode=0o600)
            (secure.directory / name).write_bytes(content)
        secure.memory.clear()
        secure.memory.update(self.memory)

    @contextlib.contextmanager
    def open(self) -> Iterator[SecureSite]:
        """Yield the copy as a site in a temporary directory."""
        with tempfile.TemporaryDirectory() as directory:
            self.restore(secure := SecureSite(Path(directory), {}, self.has_public_rounding))
            yield secure
