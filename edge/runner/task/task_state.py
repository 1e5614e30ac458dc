"""The part of a site's state that one task may use. ``edge.runner.state.site_state`` selects it for the executors."""

from __future__ import annotations

import dataclasses

from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.worker.state_store import ANSWER, DirectoryStore
from fl.worker.state_versions import StateVersions, needed_keys
from fl.worker.update_slot import OFFER, UPDATE
from fl.worker.version_slot import Order


@dataclasses.dataclass(frozen=True, slots=True)
class TaskState:
    """The part of the site's state that one task uses.

    Attributes:
        store: The store of the task's dataset.
        prefixes: The ``run_key`` of each run id in the request; a centre sends only one. Empty if it uses no state.
        ref: The version that the request starts from.
        rounding: The request's instruction for 16-bit updates.
    """

    store: DirectoryStore
    prefixes: frozenset[str] = frozenset()
    ref: StateRef | None = None
    rounding: Rounding | None = None

    def needed_keys(self) -> list[str]:
        """Return the keys of the files that the task may read."""
        answers = [f"{prefix}/{ANSWER}" for prefix in sorted(self.prefixes)]
        keys = [*needed_keys(self.store, self.ref, self.rounding), *answers, OFFER, UPDATE, Order.KEY]
        if self.ref and (self.store.path / UPDATE).exists():  # the version that belongs to the stored update
            keys += StateVersions(self.store, self.ref.run).later_keys(self.ref)[-1:]
        return keys
