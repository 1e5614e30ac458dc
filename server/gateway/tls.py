"""The gateway's mTLS credentials, which are reloaded without a restart when the registrar renews the files."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc

from fl.errors import StorageError

log = logging.getLogger(__name__)


class Keys:
    """The gateway's key, its certificate and the CAs of site certificates, reloaded when a file changes.

    Args:
        directory: Contains ``server.key`` and ``server.crt``.
        authorities: PEM file of the CAs that sign site certificates.
    """

    def __init__(self, directory: Path, authorities: Path) -> None:
        self._paths = (directory / "server.key", directory / "server.crt", authorities)
        self._stamps: tuple[tuple[int, int], ...] = ()

    def credentials(self) -> grpc.ServerCredentials:
        """Return gRPC server credentials that require a client certificate.

        Raises:
            StorageError: If a file cannot be read.
        """
        try:
            first = self._read()
        except OSError as err:
            raise StorageError(f"cannot read {err.filename}: {err.strerror}", hint="fl server init") from err
        # gRPC accepts None for "unchanged", although its type stubs do not.
        changed: Callable[[], Any] = self._changed
        return grpc.dynamic_ssl_server_credentials(first, changed, require_client_authentication=True)

    def _read(self) -> grpc.ServerCertificateConfiguration:
        self._stamps = self._stat()
        key, chain, authorities = (path.read_bytes() for path in self._paths)
        return grpc.ssl_server_certificate_configuration([(key, chain)], root_certificates=authorities)

    def _changed(self) -> grpc.ServerCertificateConfiguration | None:
        """Reload the files if they changed; called at every handshake. If reading fails, the old ones stay in use."""
        try:
            return None if self._stat() == self._stamps else self._read()
        except OSError as err:
            log.error("cannot read %s: %s", err.filename, err.strerror)
            return None

    def _stat(self) -> tuple[tuple[int, int], ...]:
        return tuple((stat.st_mtime_ns, stat.st_ino) for stat in (path.stat() for path in self._paths))
