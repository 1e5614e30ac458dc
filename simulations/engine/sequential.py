"""The ``sequential`` executor: runs a deployed site's code for one site at a time, so results are bit-identical."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from fl.protocol.port import Reply
from fl.tasks.base import Site
from fl.worker.worker import Worker
from simulations.engine.memory import HeapTrimmer
from simulations.engine.work import Job, Model


class Sequential:
    """An ``Executor`` that runs jobs one at a time in this process.

    Args:
        worker_of: Returns the request pipeline (``Worker``) for a site.
    """

    name = "sequential"
    chunk = 1

    def __init__(self, worker_of: Callable[[Site], Worker]) -> None:
        self._worker_of = worker_of
        self._gaps = HeapTrimmer()

    def execute(self, jobs: Sequence[Job], model: Model | None) -> Iterator[Reply]:
        """Run each job lazily, when its reply is requested."""
        arrays = model.arrays() if model else None
        for job in jobs:
            self._gaps.record_freed(model.layout.size_bytes if model else 0)
            yield self._worker_of(job.site).answer(job.request, arrays, job.payload)

    def close(self) -> None:
        """Do nothing; this executor holds no resources."""
