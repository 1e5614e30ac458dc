"""Switch to the sequential engine when a task starts to change its Python-side state in the middle of a run.

Workers have their own copies of that state, and the vectorised engine calls user code once for many sites. Either
engine equals the sequential one only while the state is constant. ``Watched`` runs where the work is done and rejects
the first group of jobs that changes the state. ``Fallback`` then repeats these jobs sequentially, from the unchanged
state, so that the result is that of a sequential run.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fl.protocol.port import Failure, Reply
from simulations.engine.work import Executor, Model, SimulatedJob, groups

if TYPE_CHECKING:
    from fl.tasks.user_code.snapshots.walk import Snapshot

log = logging.getLogger(__name__)

STATE_CHANGED = "state_changed"
"""Failure code from ``Watched`` to ``Fallback``; the reason is the name of the variable."""


class Watched:
    """An executor that rejects all jobs from the first group that changes the task's state.

    Args:
        inner: Computes a whole group before it yields the group's first reply.
        state: The task's state.
        width: Jobs in a group.
        restores: Whether to undo the change; a worker's copy of the state is discarded instead.
    """

    def __init__(self, inner: Executor, state: Snapshot, width: int, *, restores: bool) -> None:
        self._inner, self._state, self._width, self._restores = inner, state, width, restores
        self.name, self.chunk = inner.name, inner.chunk

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``."""
        changed = None
        for group in groups(jobs, self._width if jobs and jobs[0].request.phase == "train" else 1):
            changed = changed or self._state.changed()  # changed elsewhere, such as by a strategy, so do not undo it
            if not changed:
                replies = iter(self._inner.execute(group, model))
                first = next(replies)
                if getattr(self._inner, "skipped_task_code", False) or not (changed := self._state.changed()):
                    yield first
                    yield from replies
                    continue
                if self._restores:
                    self._state.restore()
            failure = Failure(code=STATE_CHANGED, reason=changed)
            yield from (Reply(site=job.site.id, request=job.request, failure=failure) for job in group)

    def close(self) -> None:
        """Close the inner executor."""
        self._inner.close()


class Fallback:
    """A fast executor, replaced by the sequential one when the task's state changes.

    Args:
        fast: A ``Watched`` executor, or a pool of them.
        sequential: The sequential executor.
        state: For a pool, the state in this process: workers do not see its changes.
    """

    def __init__(self, fast: Executor, sequential: Executor, state: Snapshot | None = None) -> None:
        self._current, self._sequential, self._state = fast, sequential, state

    @property
    def name(self) -> str:
        """See ``Executor``."""
        return self._current.name

    @property
    def chunk(self) -> int:
        """See ``Executor``."""
        return self._current.chunk

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``."""
        done = 0
        if self._current is not self._sequential:
            changed = self._state.changed() if self._state else None
            if not changed:
                for reply in self._current.execute(jobs, model):
                    if reply.failure and reply.failure.code == STATE_CHANGED:
                        changed = reply.failure.reason
                        break
                    done += 1
                    yield reply
            if not changed:
                return
            log.warning(
                "engine: sequential from round %d, because the task keeps Python-side state in %s",
                jobs[done].request.round if jobs else 0,
                changed,
            )
            self._current.close()
            self._current = self._sequential
        yield from self._sequential.execute(jobs[done:], model)

    def close(self) -> None:
        """Close the executor in use."""
        self._current.close()
