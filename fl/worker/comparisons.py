"""A site's part in a masked comparison of digests; see ``fl.secagg.comparison``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from fl.errors import ConfigError
from fl.policy import request_checks
from fl.secagg import comparison
from fl.worker.job import WorkerJob


def terms(job: WorkerJob, sender: str, digests: Iterable[bytes]) -> dict[str, float]:
    """Return the site's values of the side vector, with a slot for each digest."""
    own_key = _own_key(job)
    metrics: dict[str, float] = {}
    for slot, digest in enumerate(digests):
        words = comparison.term(job.site.id, job.pair_keys, digest)
        if job.site.id == sender:
            words = words + comparison.blind(own_key, digest)
        metrics |= comparison.as_metrics(slot, words)
    return metrics


def proved_slots(job: WorkerJob, sums: Sequence[str], digests: Iterable[bytes]) -> set[int]:
    """Return the slots in which all sites had the same digest as this one, which was the sender."""
    own_key = _own_key(job)
    pairs = enumerate(zip(sums, digests, strict=False))
    return {slot for slot, (total, digest) in pairs if comparison.is_proof(total, own_key, digest)}


def _own_key(job: WorkerJob) -> bytes:
    if job.secure is None:
        raise ConfigError(request_checks.NO_KEYS, public=True, code="no_secagg_keys")
    return job.secure.derive_key(job.site.id, f"fedfleet comparison in {job.run}".encode())
