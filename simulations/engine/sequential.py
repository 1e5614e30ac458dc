"""The ``sequential`` executor: runs a deployed site's code for one site at a time, so results are bit-identical."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from fl.arrays import Arrays
from fl.protocol.operations import asks_for_update, privacy_terms
from fl.protocol.port import Reply
from fl.tasks.base import Site
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.worker import Worker
from simulations.engine import isolation
from simulations.engine.loaded_sites import LoadedSites
from simulations.engine.memory import HeapTrimmer
from simulations.engine.task_errors import COUNTS_AS_ZERO, unredacted
from simulations.engine.work import Model, ReplyWithState, SimulatedJob


class Sequential:
    """An ``Executor`` that runs jobs one at a time in this process.

    Args:
        worker_of: Returns the request pipeline (``Worker``) for a site.
        loaded: Keeps the sites' data between requests. Without it, each request reads the data again.
    """

    name = "sequential"
    chunk = 1

    def __init__(self, worker_of: Callable[[Site], Worker], loaded: LoadedSites | None = None) -> None:
        self._loaded = loaded
        self._worker_of = worker_of
        self._gaps = HeapTrimmer()

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """Run each job lazily, when its reply is requested."""
        arrays = model.arrays() if model else None
        for job in jobs:
            self._gaps.record_freed(model.layout.size_bytes if model else 0)
            worker = self._worker_of(job.site)
            if job.secure is None:
                yield self._answer_with_data(worker, job, arrays)
                continue
            with job.secure.open() as secure:
                reply = self._answer_with_data(dataclasses.replace(worker, secure=secure), job, arrays)
                vector = reply.vector
                if vector is not None and not isinstance(vector, np.ndarray):
                    vector = [bytes(piece) for piece in vector]  # so that it can be pickled
                reply = ReplyWithState.of(reply, vector=vector, secure=job.secure.of(secure))
            yield reply

    def _answer_with_data(self, worker: Worker, job: SimulatedJob, arrays: Arrays | None) -> Reply:
        if self._loaded is None:
            return _answer(worker, job, arrays)
        with self._loaded.serving(worker.task, job):
            reply = _answer(worker, job, arrays)
        if reply.failure:  # a deployed site's process would end
            self._loaded.forget(job.site.id)
        return reply

    def close(self) -> None:
        """Free the sites' data."""
        if self._loaded:
            self._loaded.clear()


def _answer(worker: Worker, job: SimulatedJob, arrays: Arrays | None) -> Reply:
    """Answer a job, and add the task's exception to the reply."""
    with unredacted(job.site) as errors:
        reply = _answer_on_copy(worker, job, arrays)
    if variables := isolation.site_variables():
        variables.end_request(job.site.id)
    if errors and reply.failure and reply.failure.code == "task_failed":
        failure = dataclasses.replace(reply.failure, reason=str(errors[-1].public))
        return ReplyWithState.of(reply, failure=failure, error=errors[-1])
    if errors and reply.report.get("refused"):  # a data check reports its errors instead of failing
        return ReplyWithState.of(reply, error=errors[0])
    if errors and not reply.failure and asks_for_update(job.request) and (privacy := privacy_terms(job.request)):
        error = errors[0] if privacy["terms"].get("protects") == "site" else None  # otherwise only records failed
        warning = f"{errors[0].public}; {COUNTS_AS_ZERO}"
        return ReplyWithState.of(reply, warnings=(*reply.warnings, warning), error=error)
    return reply


def _answer_on_copy(worker: Worker, job: SimulatedJob, arrays: Arrays | None) -> Reply:
    """Answer a job on a copy of its store."""
    store = job.copy_store()
    if store is None:
        return worker.answer(job.request, arrays, job.payload)
    rounder = ErrorFeedback(job.rounding, store) if job.rounding else None
    worker = dataclasses.replace(worker, store=store, rounder=lambda request: rounder)
    return ReplyWithState.of(worker.answer(job.request, arrays, job.payload, job.state), state_changes=store.changes)
