"""The ``Executor`` interface, through which the simulated transport trains sites: jobs in, replies out.

There are three implementations: one site at a time (``sequential``), the same in forked processes (``pool``), and many
sites in one batched computation (``vectorised``). ``choose`` picks one by timing a short trial.
"""

from __future__ import annotations

import copyreg
import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from fl.arrays import F32, Arrays, Layout
from fl.config.fields import field_values
from fl.protocol.operations import NOT_TRAINING
from fl.protocol.port import Reply, Request
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.tasks.base import Site
from fl.updates.half_precision import HalfArrays
from fl.worker.state_store import Changes, MemoryStore, StateStore
from fl.worker.state_versions import checkout, overlay

if TYPE_CHECKING:
    from simulations.engine.secure_snapshot import SecureSnapshot
    from simulations.engine.task_errors import SiteError

# Replies are pickled between processes, and a 16-bit update holds functions that cannot be.
copyreg.pickle(HalfArrays, lambda arrays: (HalfArrays, (arrays.layout, arrays.bits_P, arrays.kind)))


@dataclasses.dataclass(frozen=True, slots=True)
class Model:
    """A global model as one vector.

    Attributes:
        layout: Names and shapes.
        vector_P: All parameters, float32, shape ``(P,)``, C-contiguous; not written to.
    """

    layout: Layout
    vector_P: F32

    def arrays(self) -> Arrays:
        """Named views."""
        return self.layout.split(self.vector_P)


@dataclasses.dataclass(frozen=True, slots=True)
class SimulatedJob:
    """One request to one site.

    Attributes:
        site: The site and its data.
        request: The request: ``initialise``, ``train`` or ``evaluate``.
        payload: The server's message in a secure aggregation stage; otherwise empty.
        state: The version of the site's state to use, if the run has site state.
        rounding: How to round the update, if the run sends 16 bits per parameter.
        store: The site's files, if ``state`` or ``rounding`` is set. Executors never write to it.
        secure: A copy of the site's keys, ledger and session, for a masked update that another process computes.
        is_trial: Whether the job only times or checks an engine, so that its reply is discarded.
    """

    site: Site
    request: Request
    payload: bytes = b""
    state: StateRef | None = None
    rounding: Rounding | None = None
    store: StateStore | None = None
    secure: SecureSnapshot | None = None
    is_trial: bool = False

    @property
    def needs_worker(self) -> str | None:
        """Why only a site's own request pipeline can compute this training job; ``None`` if batched kernels can too."""
        if self.state:
            return "its sites keep state between rounds"
        if self.request.options.keys() & NOT_TRAINING:
            return "its sites receive variables or their own amount of work"
        return "its sites round their updates" if self.rounding else None

    def copy_store(self) -> MemoryStore | None:
        """Return a store in which this job's changes have no effect yet; ``None`` if it has no store."""
        return None if self.store is None else overlay(self.store, self.state, self.rounding)

    def by_value(self) -> SimulatedJob:
        """Return the job with a copy of its files, for a process on another machine."""
        if self.store is None:
            return self
        return dataclasses.replace(self, store=checkout(self.store, self.state, self.rounding))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReplyWithState(Reply):
    """A reply, and the changes at its site that take effect when the transport delivers it.

    Attributes:
        state_changes: The changes to ``SimulatedJob.store``.
        secure: The new value of ``SimulatedJob.secure``.
        error: The exception that made the site's task fail.
    """

    state_changes: Changes = dataclasses.field(default_factory=dict, repr=False)
    secure: SecureSnapshot | None = dataclasses.field(default=None, repr=False)
    error: SiteError | None = dataclasses.field(default=None, repr=False, compare=False)

    @classmethod
    def of(cls, reply: Reply, **changes: Any) -> ReplyWithState:
        """Return a copy of a reply with some fields replaced."""
        return cls(**field_values(reply) | changes)


BLOCK = 8
"""Number of groups over which jobs are balanced at a time."""


def groups(jobs: Sequence[SimulatedJob], width: int) -> list[Sequence[SimulatedJob]]:
    """Split jobs into groups of at most ``width``, as evenly as possible.

    The groups do not depend on the executor, provided that each call passes whole blocks of ``BLOCK * width`` jobs.
    """
    found: list[Sequence[SimulatedJob]] = []
    for start in range(0, len(jobs), BLOCK * width):
        block = jobs[start : start + BLOCK * width]
        number = -(-len(block) // width)
        found += [block[len(block) * i // number : len(block) * (i + 1) // number] for i in range(number)]
    return found


GROUP_SITES = 0.5
"""The fixed overhead of a group, measured in sites."""


def even_width(sites: int, widest: int, processes: int) -> int:
    """Return the group size, at most ``widest``, that minimises the load on the busiest process.

    With 50 sites, two processes get five groups of 5 each. With groups of 6 and 7, one would get two more sites.
    """

    def busiest(number: int) -> float:
        return -(-number // processes) * (-(-sites // number) + GROUP_SITES)

    fewest = -(-sites // widest)
    return -(-sites // min(range(fewest, sites + 1), key=busiest))


class Executor(Protocol):
    """Runs the jobs of simulated sites.

    Attributes:
        name: The mode and its main settings, for the log.
        chunk: The preferred number of jobs per call.
    """

    @property
    def name(self) -> str: ...  # described above

    @property
    def chunk(self) -> int: ...

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterable[Reply] | Iterator[Reply]:
        """Return the replies in job order.

        A site's error is not raised, but becomes a failure reply as in ``fl.worker.worker.Worker.answer``. A reply's
        arrays are valid until the next reply is taken. Apart from the executor's stated tolerance, the result does not
        depend on how jobs are grouped into calls or processes. A job has no effect at its site until the caller applies
        its ``ReplyWithState``, so it can be repeated.
        """
        ...

    def close(self) -> None:
        """Stop workers and release resources."""
        ...
