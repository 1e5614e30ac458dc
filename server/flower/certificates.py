"""A temporary certificate authority (CA) for loopback TLS to SuperLink, created again at each start.

The CA's private key is never written to disk. It signs one server certificate and is then discarded, so no second
certificate can be issued. Clients trust ``ca.crt``, which is not secret. The code that builds certificates is shared
with ``server.registry.ca``, the centre's permanent CA.
"""

from __future__ import annotations

import dataclasses
import secrets
from pathlib import Path

from fl.flower.wire import access
from fl.link.certificates import authority, for_loopback, issue, pem, private_pem, server_names
from fl.system.files import write_atomic

__all__ = ["Files", "authority", "create", "issue", "pem", "private_pem", "server_names"]

SECRET_BYTES = 32


@dataclasses.dataclass(frozen=True, slots=True)
class Files:
    """Paths of the TLS files, in a directory that only its owner can read."""

    directory: Path

    @property
    def ca(self) -> Path:
        """The CA certificate that clients trust."""
        return self.directory / "ca.crt"

    @property
    def certificate(self) -> Path:
        """The server's certificate."""
        return self.directory / "server.crt"

    @property
    def key(self) -> Path:
        """The server's private key."""
        return self.directory / "server.key"

    @property
    def executor_secret(self) -> Path:
        """The secret shared by SuperLink and its executor."""
        return self.directory / "executor.secret"


def create(directory: Path) -> Files:
    """Create a CA, a server certificate for loopback, the executor's secret, and the secret of all other callers.

    Args:
        directory: Created if needed, with mode 0700. Existing files are replaced.

    Raises:
        StorageError: If the files cannot be written.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory.chmod(0o700)
    files = Files(directory)
    ca, certificate, key = for_loopback("fedfleet local authority")
    write_atomic(files.ca, ca)
    write_atomic(files.certificate, certificate)
    write_atomic(files.key, key, mode=0o600)
    write_atomic(files.executor_secret, secrets.token_bytes(SECRET_BYTES), mode=0o600)
    write_atomic(access.secret_file(files.ca), secrets.token_bytes(SECRET_BYTES), mode=0o600)
    return files
