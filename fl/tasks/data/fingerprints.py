"""Fingerprints of a site's data, which show whether its split may have moved since training.

A fingerprint is a kind and a digest of the whole dataset, such as ``position:9f2c…``. A deployed site keys the digest
with a secret, so the centre learns only whether two are equal. The kind ``STABLE`` has no digest. It and ``CONTENT``
may be followed by ``~`` and one of the ``identity_samples``. ``fl.aggregation.data_checks`` compares fingerprints.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import hashlib
import hmac
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fl.data.identities import Identities
from fl.errors import TaskError
from fl.tasks.data import identity_samples
from fl.tasks.data.loading import loaders, uncounted
from fl.tasks.user_code import code

if TYPE_CHECKING:
    from torch.utils.data import Dataset

    from fl.tasks.interface.site import DataSource, Site

STABLE = "stable"
"""Examples have identifiers, so only a change of those moves one."""

CONTENT, POSITION = "content", "position"
"""Kinds of digest: examples are identified by their content, or the task splits them in some other way."""

MARKED = "marked"
"""Kind of digest: a column, a file or a folder marks the test set, and whoever edits the data can move an example.
The digest of the dataset is followed by that of the test set, after a ``-``."""

UNCHECKED = "unchecked"
"""The split is not stable, and differential privacy allows no digest."""

UNCHECKED_CONTENT = "unchecked-content"
"""Like ``UNCHECKED``, but examples are identified by their content, so adding and deleting examples moves none."""

_AND, _SAMPLE = "-", "~"

NUM_SAMPLED_EXAMPLES = 16
"""How many evenly spaced examples represent a dataset that loads them one by one."""


@dataclasses.dataclass(slots=True)
class Recording:
    """The fingerprint of the data that was read; empty if there is none."""

    fingerprint: str = ""
    key: Callable[[], bytes] | None = None
    """Returns the site's secret, or an empty one in a simulation. Without it, the fingerprint is not sent."""

    def to_send(self, task: DataSource, site: Site, *, is_hidden: bool = False) -> str:
        """Return the form that may leave the site. With ``is_hidden``, it depends on no record."""
        assert self.key
        plain, mark, sample = self.fingerprint.partition(_SAMPLE)
        kind, colon, digests = plain.partition(":")
        if kind == STABLE:
            return STABLE if is_hidden or task.has_stable_split(site) else self.fingerprint
        if is_hidden:
            return STABLE if task.has_stable_split(site) else UNCHECKED_CONTENT if kind == CONTENT else UNCHECKED
        keyed = (hmac.digest(self.key(), digest.encode(), "sha256")[:8].hex() for digest in digests.split(_AND))
        return f"{kind}:{_AND.join(keyed)}{mark}{sample}" if colon else kind


def without_sample(fingerprint: str) -> str:
    """Return a fingerprint's kind, with its digest if it has one."""
    return fingerprint.partition(_SAMPLE)[0]


def has_sample(fingerprint: str) -> bool:
    """Whether a fingerprint has a sample of identities."""
    return _SAMPLE in fingerprint


def is_stable(fingerprint: str) -> bool:
    """Whether a fingerprint is of the kind ``STABLE``."""
    return without_sample(fingerprint) == STABLE


def relation(fingerprint: str, others: Iterable[str]) -> identity_samples.Relation:
    """Compare a fingerprint's sample with those of the others of its kind."""
    sample = fingerprint.partition(_SAMPLE)[2]
    earlier = (other.partition(_SAMPLE)[2] for other in others if sample and is_stable(other) == is_stable(fingerprint))
    return identity_samples.compare_all(sample, frozenset(earlier))


def has_same_test_set(first: str, second: str) -> bool:
    """Whether two keyed fingerprints show the same data, or at least the same marked test set."""
    (kind, _, digests), (other_kind, _, others) = (without_sample(it).partition(":") for it in (first, second))
    pairs = zip(digests.split(_AND), others.split(_AND), strict=False)
    return kind == other_kind and any(digest == other for digest, other in pairs)


active_recording: contextvars.ContextVar[Recording | None] = contextvars.ContextVar("recording", default=None)


@contextlib.contextmanager
def record(key: Callable[[], bytes] | None = None) -> Iterator[Recording]:
    """Take the fingerprint of the data that the enclosed code reads; by default with an enclosing recording's key."""
    enclosing = active_recording.get()
    recording = Recording(key=key or (enclosing.key if enclosing else None))
    token = active_recording.set(recording)
    try:
        yield recording
    finally:
        active_recording.reset(token)


def note(identities: Identities, *, is_sampled: bool) -> None:
    """Record that a dataset was split by these identities; the order of the examples does not matter."""
    recording = active_recording.get()
    if not recording or identities.kind == POSITION:
        return
    total = f"{len(identities.hashes_N)} {identities.hashes_N.sum()}"
    recording.fingerprint = STABLE if identities.kind == STABLE else f"{CONTENT}:{total}"
    if is_sampled and recording.key:
        recording.fingerprint += _SAMPLE + identity_samples.take(identities.examples(), recording.key())


def note_marked(identities: Identities | None, is_test_N: npt.NDArray[np.bool_]) -> None:
    """Record that the data marks these examples as the test set."""
    if (recording := active_recording.get()) and identities is not None and identities.kind != POSITION:
        hashes_N = identities.hashes_N
        test_sum = hashes_N[is_test_N].sum()
        recording.fingerprint = f"{MARKED}:{len(hashes_N)} {hashes_N.sum()} {test_sum}{_AND}{test_sum}"


def evaluation_data(task: DataSource, site: Site) -> Dataset[Any]:
    """Return a site's evaluation set, and fingerprint it unless the task split it by identities."""
    dataset: Dataset[Any] = loaders.read(task, site, "evaluation")
    if (recording := active_recording.get()) and not recording.fingerprint and hasattr(dataset, "__len__"):
        recording.fingerprint = STABLE if task.has_stable_split(site) else f"{POSITION}:{digest(dataset)}"
    return dataset


def complete(task: DataSource, site: Site) -> None:
    """Fingerprint the evaluation set of a built-in task's training, which a later evaluation is compared with."""
    if (recording := active_recording.get()) and not recording.fingerprint and code.is_built_in(task.evaluation_data):
        with contextlib.suppress(TaskError):  # an evaluation reports it
            evaluation_data(task, site)


def digest(dataset: Any) -> str:
    import torch
    from torch.utils.data import TensorDataset

    from fl.tasks.runtime.determinism import deterministic

    if isinstance(dataset, uncounted.Uncounted):
        dataset = dataset.source if isinstance(dataset.source, Sequence) else ()
    size = len(dataset)
    digest = hashlib.sha256(str(size).encode())

    def add(value: Any) -> None:
        for content in contents(value):
            digest.update(content)

    if type(dataset) is TensorDataset:
        add(dataset.tensors)
    else:
        with deterministic(0, torch.device("cpu"), cpu_threads=1):  # random transforms give the same examples each time
            for index in range(0, size, -(-size // NUM_SAMPLED_EXAMPLES) or 1):
                add(dataset[index])
    return digest.hexdigest()


def contents(value: Any) -> Iterator[bytes | memoryview]:
    """Yield the bytes of the tensors, arrays, numbers and strings in a nested value."""
    import torch

    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        flat = value.detach().resolve_conj().cpu().contiguous().view(-1)
        if len(flat):  # a single value counts as contiguous with any stride
            yield flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy().data
    elif isinstance(value, np.ndarray | np.generic) and value.dtype != object:
        yield value.tobytes()
    elif isinstance(value, Mapping | list | tuple):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from contents(part)
    elif isinstance(value, str | bytes | int | float):
        yield repr(value).encode()
    elif type(value).__module__.startswith("torch_geometric.") and hasattr(value, "to_dict"):
        yield from contents(value.to_dict())
