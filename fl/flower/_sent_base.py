"""The ServerApp's side of a base model that a run sends; see ``fl.tasks.weights._sent_base``."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

from fl.errors import ConfigError, RunError
from fl.flower.gateway_client import GatewayClient
from fl.protocol._causes import Cause, with_cause
from fl.protocol.port import _SENT_BASE, Failure, Reply
from fl.runfile import RunConfig
from fl.system._file_errors import reading
from fl.system._formatting import join_names
from fl.tasks.weights import _sent_base
from fl.tasks.weights._sent_base import archive, local
from fl.tasks.weights._sent_base.cache import Cache
from fl.tasks.weights._sent_base.description import Description


@dataclasses.dataclass(frozen=True, slots=True)
class SentBase:
    """A verified archive at the centre."""

    path: Path
    description: Description

    @classmethod
    def of(cls, config: RunConfig, journal: Path) -> SentBase | None:
        """Return a run's base, if it sends one; raises ``ConfigError`` if the archive is missing or damaged."""
        digest = _sent_base.digest_of(config.task)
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


def refuse_old_sites(gateway: GatewayClient, sites: Collection[str]) -> None:
    """Raise ``RunError`` before any owner is asked, if a site's status shows that its release is too old."""
    is_capable = gateway.runs_projects()  # projects and sent bases came with the same release
    if outdated := sorted(site for site in sites if is_capable.get(site) is False):
        raise RunError(
            f"run.send_base needs a newer release of fedfleet at {join_names(outdated)}",
            hint="upgrade these sites and their task images, then fl run resume; or list the others in round.sites",
        )


def unless_outdated(reply: Reply) -> Reply:
    """Turn the reply of a site that took the reference for a path into a failure that says so."""
    if _SENT_BASE in reply.capabilities:
        return reply
    failure = Failure(code="refused", reason=with_cause(_sent_base.OUTDATED, Cause.OLD_SITE))
    return Reply(site=reply.site, request=reply.request, failure=failure, capabilities=reply.capabilities)
