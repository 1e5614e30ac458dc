"""The two files in a site's store through which the runner and a task exchange a stored update.

They exist only during the task. Without ``OFFER``, as in a simulation, nothing is stored.
"""

from __future__ import annotations

import dataclasses
import json

from fl.worker.state_store import DirectoryStore, StateStore

PREFIX = "0" * 32
"""No run's id has this ``run_key``."""
OFFER = f"{PREFIX}/offer.json"
UPDATE = f"{PREFIX}/update"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """The runner's offer to keep the task's update."""

    max_bytes: int
    may_train: bool = True
    """False in a pod that lacks the site's GPU, and was started only to mask a stored update."""

    @classmethod
    def read(cls, store: StateStore) -> Offer | None:
        """Return the offer for the current task, if there is one."""
        content = store.read(OFFER)
        if not content:
            return None
        fields = json.loads(bytes(content))
        return cls(max_bytes=fields["max_bytes"], may_train=fields["may_train"])

    def write(self, store: DirectoryStore) -> None:
        """Make or replace the offer; raises ``StorageError``."""
        content = json.dumps(dataclasses.asdict(self)).encode()
        DirectoryStore(store.path, durable=False).write(OFFER, [content])
