"""Fetches selected wheels, because uv has no command for that and pip may not be installed."""

from __future__ import annotations

import hashlib
import netrc
import os
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import httpx

from fl.commands.wheels.resolution import RemoteWheel
from fl.errors import StorageError, UnreachableError
from fl.system.files import storage_error
from fl.system.network import proxies

TIMEOUT_S = 120


def download(wheels: Sequence[RemoteWheel], directory: Path) -> None:
    """Add wheels to a directory. None appears before all are verified, because a site may be reading it.

    Raises:
        UnreachableError: If a wheel cannot be fetched.
        StorageError: If a wheel has the wrong digest, or cannot be written.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory, prefix=".", suffix=".part") as staging:
            for wheel in wheels:
                _save(wheel, Path(staging, wheel.file_name))
            for wheel in wheels:
                Path(staging, wheel.file_name).replace(directory / wheel.file_name)
    except OSError as err:
        raise storage_error(directory, err) from err


def _save(wheel: RemoteWheel, path: Path) -> None:
    digest = hashlib.sha256()
    with path.open("wb") as file:
        for block in _read(wheel):
            digest.update(block)
            file.write(block)
    if wheel.sha256 and digest.hexdigest() != wheel.sha256.lower():
        raise StorageError(f"{wheel.file_name} does not have the SHA-256 that its index states", hint="try again")


def _read(wheel: RemoteWheel) -> Iterator[bytes]:
    url = urllib.parse.urlsplit(wheel.url)
    if url.scheme == "file":
        with Path(urllib.request.url2pathname(url.path)).open("rb") as file:
            yield from iter(lambda: file.read(1 << 20), b"")
        return
    failure = f"cannot download {wheel.file_name} from {url.hostname}"  # the whole URL may contain a secret
    try:
        with (
            httpx.Client(transport=proxies.Transport(), auth=_login(), follow_redirects=True) as client,
            client.stream("GET", wheel.url, timeout=TIMEOUT_S) as response,
        ):
            if not response.is_success:
                hint = "if the index needs a login, put it in ~/.netrc"
                raise UnreachableError(f"{failure}: HTTP status {response.status_code}", hint=hint)
            yield from response.iter_bytes()
    except httpx.HTTPError as err:
        raise UnreachableError(f"{failure}: {err}", hint="check HTTPS_PROXY and SSL_CERT_FILE, and try again") from err


def _login() -> httpx.Auth | None:
    try:
        return httpx.NetRCAuth(os.environ.get("NETRC"))
    except (OSError, netrc.NetrcParseError):
        return None
