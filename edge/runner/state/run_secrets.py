"""Derives the secret from which a run's custom code gets its random numbers; see ``fl.tasks.runtime.site_seeds``.

The site's secret is its node key, which backups and a cluster's Secret hold, and which no task pod receives. Only the
site's own files can make seeds public: ``public_seeds`` in ``site.toml``, and the runs in ``public-seeds.json``.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

from edge.home import Home
from edge.site_file import SiteFile
from fl.system.files import write_atomic
from fl.system.files.file_errors import reading
from fl.system.standalone.fedfleet_generators import subkey

if TYPE_CHECKING:
    from edge.request import SiteRequest  # imports Flower, which the upgrade before a command must not

_UNENROLLED_KEY = os.urandom(32)
"""For a runner that was started without a site's keys."""


def of_request(home: Home, site: SiteFile, request: SiteRequest, dataset: str) -> str:
    """Return the secret of a request's run, in hexadecimal; empty if its seeds are public.

    Raises:
        ConfigError: If the site's key cannot be read.
    """
    run = request.study.run
    if site.public_seeds or [run, request.app_digest] in _public_runs(home):
        return ""
    key = _UNENROLLED_KEY
    with reading(home.node_key), contextlib.suppress(FileNotFoundError):
        key = home.node_key.read_bytes()
    return subkey(key, "fedfleet random generators", site.id, run, request.app_digest, dataset).hex()


def keep_public(home: Home, runs: Iterable[tuple[str, str]]) -> None:
    """Record the runs that keep their public seeds, each with the digest of its code; raises ``StorageError``."""
    write_atomic(home.public_seeds, json.dumps(sorted(runs)), mode=0o600)


def _public_runs(home: Home) -> list[object]:
    try:
        return list(json.loads(home.public_seeds.read_bytes()))
    except (OSError, ValueError, TypeError):
        return []
