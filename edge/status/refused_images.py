"""The task images that the runner has refused at the handshake. The runner records them, and the link reports them."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping

from edge.home import Home
from edge.site_file import SiteFile
from edge.spool import datagrams
from fl.errors import StorageError
from fl.system.files import write_atomic

FILE = "refused-images.json"


def read(home: Home, site: SiteFile) -> dict[str, str]:
    """Return the reason for each refused image. An image's name is for the owner only."""
    return {} if site.pods is None else stored(home)


def stored(home: Home) -> dict[str, str]:
    """Return the file's content; nothing if it is missing or damaged."""
    try:
        return dict(json.loads((home.path / FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}


def write(home: Home, reasons: Mapping[str, str]) -> None:
    """Replace the record, and have the link report a change."""
    if reasons == stored(home):
        return
    with contextlib.suppress(StorageError, OSError):
        if reasons:
            write_atomic(home.path / FILE, json.dumps(reasons), mode=0o600, sync=False)
        else:
            (home.path / FILE).unlink()
    datagrams.send(home.link_socket, {"refused_images": True})
