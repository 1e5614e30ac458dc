"""The ServerApp's side of a base model that a run sends; see ``fl.tasks.weights.sent_base``."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from fl.errors import ConfigError
from fl.runfile import RunConfig
from fl.system.files.file_errors import reading
from fl.tasks.weights import sent_base
from fl.tasks.weights.sent_base import archive, local
from fl.tasks.weights.sent_base.cache import Cache
from fl.tasks.weights.sent_base.description import Description


@dataclasses.dataclass(frozen=True, slots=True)
class SentBase:
    """A verified archive at the centre."""

    path: Path
    description: Description

    @classmethod
    def of(cls, config: RunConfig, journal: Path) -> SentBase | None:
        """Return a run's base, if it sends one; raises ``ConfigError`` if the archive is missing or damaged."""
        digest = sent_base.digest_of(config.task)
        if not digest:
            return None
        for path in local.uploaded_archives(journal, digest):
            with contextlib.suppress(ConfigError), reading("the base model"):
                description = archive.describe(archive.members_of(path))
                if description.digest == digest:
                    return cls(path, description)
        raise ConfigError(
            f"task.base: the centre's copy of the base model {digest[:16]} is missing or damaged",
            hint="restore it in models/uploads from a backup, and resume the run",
        )

    @contextlib.contextmanager
    def unpacked(self, journal: Path) -> Iterator[Path]:
        """Yield a folder with the files, for centralised evaluation."""
        cache = Cache(journal / "sent-base")
        try:
            cache.add(self.description.digest, partial(archive.unpack, self.path))
            yield cache.directory / self.description.digest
        finally:
            shutil.rmtree(cache.directory, ignore_errors=True)
