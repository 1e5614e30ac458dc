"""Resolves ``round.wait_s``, ``owner_wait_s`` and ``outage_wait_s`` into the timeouts of a run's waits."""

from __future__ import annotations

import dataclasses

from fl.runfile.sections import RoundConfig

OFFLINE_WAIT_S = 300.0
"""The default wait for offline sites before the first round, and for disk space."""
OUTAGE_WAIT_S = 8 * 86_400.0
"""The default wait of a run that has started for the sites that it needs."""
TRAINING_WINDOW_WAIT_S = 8 * 86_400.0
"""The default wait for approvals and training windows."""


@dataclasses.dataclass(frozen=True, slots=True)
class Timeouts:
    """How long a run waits for offline sites, and for their owners' approvals and training windows."""

    offline_s: float
    owner_s: float
    is_shared: bool = False
    """Whether all waits count towards one timeout, because a stored run has only ``wait_s``."""
    outage_s: float | None = None
    """The limit of an outage; ``None`` if it has none of its own, and is handled like any other lack of sites."""

    @classmethod
    def of(cls, config: RoundConfig) -> Timeouts:
        """Return a run's timeouts. A stored run file has every key, so a ``wait_s`` of 300 counts as unset."""
        outage_s = config.outage_wait_s
        if outage_s is None and config.wait_s == OFFLINE_WAIT_S:
            outage_s = OUTAGE_WAIT_S
        if config.owner_wait_s is not None:
            return cls(config.wait_s, config.owner_wait_s, outage_s=outage_s)
        if config.wait_s == OFFLINE_WAIT_S:
            return cls(OFFLINE_WAIT_S, TRAINING_WINDOW_WAIT_S, outage_s=outage_s)
        return cls(config.wait_s, config.wait_s, is_shared=True, outage_s=outage_s)

    @property
    def owner_key(self) -> str:
        """The key that determines ``owner_s``."""
        return "round.wait_s" if self.is_shared else "round.owner_wait_s"
