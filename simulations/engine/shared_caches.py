"""Reads the first sites' data, and finds the caches that sites may share because each would fill them alike.

Without sharing, a reader that caches a public dataset and then takes its site's part would hold one copy for each site.
Each site first reads as in a new process. A value is shared if all of them end up with the same, and if a site that
starts with it gets the same data and variables as before. ``functools`` caches are shared under the second condition.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import pickle
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, TypeVar

import torch

from fl.tasks.base import Site, Task
from fl.tasks.interface.site import use_site
from simulations.engine import isolation
from simulations.engine.site_variables import Changes, Entry, SiteVariables

T = TypeVar("T")

LARGE_BYTES = 1 << 20
COMPARED_SITES = 3
"""Only so many sites read as in a new process, if each would cache more than ``LARGE_BYTES``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Sharing:
    """What the sites may share. See ``SiteVariables`` for the other attributes."""

    entries: frozenset[Entry] = frozenset()
    has_own_caches: bool = False
    own_name: str | None = None

    def apply(self, variables: SiteVariables, site: Site, read: Callable[[Site], object]) -> None:
        """Fill the shared caches by reading one site's data."""
        variables.has_own_caches = self.has_own_caches
        variables.own_name = self.own_name
        if self.entries:
            with variables.sharing(site.id), use_site(site):
                read(site)
                variables.keep_only(self.entries)


@dataclasses.dataclass(frozen=True, slots=True)
class _Outcome(Generic[T]):
    """A site's result, and the digest and name of each value that it has changed."""

    result: T
    digests: Mapping[Entry, bytes | None]
    names: Mapping[Entry, str]
    size_bytes: int


def read_sites(
    task: Task, variables: SiteVariables, sites: Sequence[Site], read: Callable[[Site], T]
) -> tuple[dict[str, T], Sharing]:
    """Return ``read(site)`` as each site's own process would, and what the sites may share. ``read`` must not raise."""

    def outcome_at(site: Site, start: Changes) -> _Outcome[T]:
        variables.assign(site.id, start)
        with use_site(site):
            result = read(site)
            values = variables.entries()
            names = {entry: variables.name_of(entry) for entry in values}
            digests = {entry: digest_of(value, variables.is_initial) for entry, value in values.items()}
        size_bytes = sum(size for _, size in digests.values())
        return _Outcome(result, {entry: digest for entry, (digest, _) in digests.items()}, names, size_bytes)

    alone: list[tuple[Site, _Outcome[T]]] = []
    for site in sites:
        if alone:
            variables.assign(alone[-1][0].id, {})
            variables.clear_grown_caches()
        alone.append((site, outcome := outcome_at(site, {})))
        if variables.grown_caches() and not outcome.digests and len(alone) > 1:
            break
        if (outcome.size_bytes > LARGE_BYTES or variables.grown_caches()) and len(alone) >= COMPARED_SITES:
            break
    results = {site.id: outcome.result for site, outcome in alone}
    last_site, last = alone.pop()
    caches = variables.grown_caches()
    if not (caches or last.digests or any(outcome.digests for _, outcome in alone)):
        return results, Sharing()

    def differences(start: Changes) -> set[Entry | None]:
        """Return the values that sites get otherwise if they start with these; ``None`` stands for their data."""
        found: set[Entry | None] = set()
        with isolation.trial(task):  # without the files that they have written
            for site, expected in alone[: COMPARED_SITES - 1]:
                outcome = outcome_at(site, start)
                entries = {*expected.digests, *outcome.digests}
                found |= {key for key in entries if expected.digests.get(key, b"") != outcome.digests.get(key, b"")}
                found |= {None} if outcome.result != expected.result else set()
        return found

    equal = {entry for entry, digest in last.digests.items() if digest}
    equal = {entry for entry in equal if all(other.digests.get(entry) == last.digests[entry] for _, other in alone)}
    while True:
        with use_site(last_site):
            start = variables.keep_only(equal)
        different = differences(start) if equal or caches else set()
        if not (different and equal):
            break
        equal = equal - different if different <= equal else set()  # a counter is equal too, but keeps changing
    variables.has_own_caches = bool(different)
    own_names = [name for _, one in (*alone, (0, last)) for entry, name in one.names.items() if entry not in equal]
    own_names += [f"{cache.__name__}()" for cache in caches if different]
    for site in sites[len(results) :]:
        variables.assign(site.id, start)
        with use_site(site):
            results[site.id] = read(site)
        variables.assign(site.id, {})
    own_name = min(own_names, default=None)
    return results, Sharing(entries=frozenset(equal), has_own_caches=bool(different), own_name=own_name)


def digest_of(value: object, is_known: Callable[[object], bool] = lambda _: False) -> tuple[bytes | None, int]:
    """Return a digest of all that a value holds, and its size in bytes; ``None`` if it cannot be pickled.

    Args:
        value: Any object.
        is_known: Selects the objects inside it that their identity represents.
    """
    digest = hashlib.sha256()
    sizes = []

    def write(data: Any) -> None:
        digest.update(data)
        sizes.append(memoryview(data).nbytes)

    class Pickler(pickle.Pickler):
        def persistent_id(self, part: Any) -> object:
            if isinstance(part, type | types.FunctionType) and "<" not in part.__qualname__:
                return part.__qualname__
            if part is not value and is_known(part):
                return id(part)
            if isinstance(part, torch.Tensor):  # whose own pickle has an address, and the whole storage of a view
                write(part.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data)
                return repr((part.dtype, part.shape))
            return None

    with contextlib.suppress(Exception):  # a task's objects may raise anything
        Pickler(types.SimpleNamespace(write=write), protocol=4).dump(value)
        return digest.digest(), sum(sizes)
    return None, sum(sizes)
