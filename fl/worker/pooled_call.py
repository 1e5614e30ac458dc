"""A site's part in agreeing on a script's next call of ``pooled``; ``fl.workflows.pooled_agreement`` has the steps."""

from __future__ import annotations

import numpy as np

from fl.config import to_dict
from fl.errors import TaskError
from fl.policy import request_checks
from fl.protocol import operations
from fl.queries import readiness
from fl.tasks.script.pooled_calls import ASPECTS, Pooling, WaitingCall
from fl.worker.job import Result, WorkerJob


def compare(job: WorkerJob, step: operations.CompareCalls) -> Result:
    """Return the call's digests: as the terms of a masked comparison, or else as an unmasked result."""
    waiting = _waiting_call(job)
    if not job.is_masked:
        digests = [digest.hex() for digest in waiting.digests()]
        return Result(report={"digests": digests}, rows=len(waiting.data.people_N))
    from fl.worker import comparisons

    metrics = comparisons.terms(job, step.sender, waiting.digests())
    return Result(vector_P=np.zeros(1, np.float32), num_examples=1, metrics=metrics)


def send(job: WorkerJob, step: operations.SendCall) -> Result:
    """Describe the call if all sites make it. Otherwise name the first aspect that is not proved the same."""
    waiting = _waiting_call(job)
    digests = waiting.digests()
    proved: set[int] = set()
    if request_checks.allows_counts(job):  # otherwise the centre could test guesses
        proved = {slot for slot, digest in enumerate(digests) if digest.hex() in step.sums[slot : slot + 1]}
    if job.secure:
        from fl.worker import comparisons

        proved |= comparisons.proved_slots(job, step.sums, digests)
    differing = [aspect for slot, aspect in enumerate(ASPECTS) if slot not in proved]
    if not differing:
        return Result(report={"call": to_dict(waiting.call), "labels": waiting.labels})
    return Result(report={"differs": differing[0], "name": "" if "name" in differing else waiting.call.name})


def _waiting_call(job: WorkerJob) -> WaitingCall:
    waiting = job.task.waiting_call(job.site) if isinstance(job.task, Pooling) else None
    if waiting is None:
        hint = "make the same calls at each start of the script"
        raise TaskError("the script makes no further call of pooled", hint=hint, public=True)
    readiness.check_minimums(job.task.survey(job.site), job.site, job.policy.data)
    return waiting
