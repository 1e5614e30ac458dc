"""The log of all simulated sites, which has the tracebacks that a ClientApp's redacted error replies refer to."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from fl.system.files.file_errors import writing
from simulations.engine.flower.client import Failure

NAME = "sites.log"
"""The log's file name in a journal."""

log = logging.getLogger("flwr")


class SiteLog:
    """Logs the first traceback of each error code to Flower's logger, and every exception to a file.

    Args:
        path: The file, which is created with the first exception. It is not redacted, so only its owner may read it.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._seen: set[tuple[str, ...]] = set()

    def add(self, site: str, partition: int, failure: Failure) -> None:
        """Log a ClientApp's exception.

        Raises:
            StorageError: If the file cannot be written.
        """
        source = f"{site}, error code {failure.code}" if failure.code else site
        text = f"partition {partition} raised ({source}): {failure.summary}\n"
        if failure.where not in self._seen:
            self._seen.add(failure.where)
            log.error("partition %d raised (%s; the same error of other partitions isn't shown):", partition, source)
            log.error("%s", failure.text)
            text += failure.text if failure.code else ""
        if self._path is None:
            return
        with writing(self._path):
            descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            with os.fdopen(descriptor, "a", encoding="utf-8", errors="backslashreplace") as file:
                file.write(text)
