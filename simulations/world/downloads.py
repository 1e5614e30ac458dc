"""The sizes of a simulated thin run's downloads, which depend on the model that a site has."""

from __future__ import annotations

from fl.arrays import ArrayFile
from fl.journal import checkpoint
from fl.journal.event_log import Journal


class ThinDownloads:
    """Remembers which round's model each site was sent last."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._held: dict[str, int] = {}

    def size_bytes(self, site: str, model: ArrayFile) -> int:
        """Return what a site downloads for a model: nothing, the difference, or all of it."""
        number = self._journal.state.committed_rounds
        if model.path != checkpoint.model_path(self._journal.directory, number):
            return model.layout.size_bytes
        held = self._held.get(site)
        self._held[site] = number
        if held == number:
            return 0
        difference = model.path.with_name(checkpoint.DIFFERENCE)
        return difference.stat().st_size if held == number - 1 and difference.exists() else model.layout.size_bytes
