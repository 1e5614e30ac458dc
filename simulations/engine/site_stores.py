"""The state of simulated sites: one directory per site, read by executors and written only by the transport.

An executor computes on a copy and returns the changes with the reply. A job that is repeated, timed in the trial or
discarded therefore changes nothing, and no state stays in memory between requests.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from fl.aggregation.encoding import encoding_of, rounding_for
from fl.aggregation.site_state import state_ref_for
from fl.journal import upgrade
from fl.journal.event_log import Journal
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.worker.state_store import DirectoryStore, apply_changes
from simulations.engine.work import ReplyWithState, SimulatedJob

DIRECTORY = "site-state"
"""The sites' directories, inside a simulation's journal. A deployed centre has no such directory."""


def site_store(directory: Path, site: str) -> DirectoryStore:
    """Return a site's store in the directory of a simulation."""
    return DirectoryStore(upgrade.site_state_directory(directory / DIRECTORY) / site, durable=False)


@dataclasses.dataclass(frozen=True, slots=True)
class SiteStores:
    """The stores of one run's sites.

    Attributes:
        config: The run's configuration.
        journal: The run's journal, which determines the version of the state that each request uses.
        directory: The directory that contains ``DIRECTORY``.
    """

    config: RunConfig
    journal: Journal
    directory: Path

    @classmethod
    def of(cls, config: RunConfig, journal: Journal, directory: Path) -> SiteStores | None:
        """Return a run's stores; ``None`` if its sites keep nothing between rounds."""
        return cls(config, journal, directory) if config._stores_at_sites or encoding_of(config) else None

    def attach(self, job: SimulatedJob) -> SimulatedJob:
        """Add to a job what the centre would send with its request, and the site's store."""
        site = job.site.id
        state = state_ref_for(self.config, self.journal.state, site, job.request)
        rounding = rounding_for(self.config, self.journal, site, job.request)
        if not (state or rounding):
            return job
        return dataclasses.replace(job, state=state, rounding=rounding, store=site_store(self.directory, site))

    def save(self, reply: Reply) -> None:
        """Write what a site stored before it sent a reply."""
        if isinstance(reply, ReplyWithState):
            apply_changes(site_store(self.directory, reply.site), reply.state_changes)
