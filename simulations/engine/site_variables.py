"""Gives each simulated site its own values of the variables that a task's code can reach, within one process.

A snapshot holds the values from before the run. Whenever another site's code starts, the parts that differ from it are
set aside and reset, and that site's own are put back. The code outside the sites, such as the centre's evaluation, has
its own values too. A task that changes nothing costs one comparison for each switch, and no memory for each site.

``shared_caches`` finds the caches that every site fills alike, which then become part of the snapshot.
"""

from __future__ import annotations

import contextlib
import inspect
import io
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from fl.errors import FaultError
from fl.tasks.base import Site, Task
from fl.tasks.user_code import code, late_imports
from fl.tasks.user_code.snapshots import arrays, parts
from fl.tasks.user_code.snapshots.walk import Snapshot
from simulations.engine.flower.seeding import preserve_global_state

COPIES_BYTES = 32 << 20
"""Memory for the first values of the task's arrays. An array of ``SMALL_BYTES`` always has a copy."""

SMALL_BYTES = 64 << 10

THOROUGH_SWITCHES = 8
"""So many switches in the rounds 0, 1, 2, 4 and so on compare all items. The others sample large containers."""

Entry = tuple[int, str | None]
"""A part's place in the snapshot, and the ``repr`` of a key if the part is a mapping."""

Changes = dict[parts.Part, parts.Part]
"""By part of the snapshot, a part with the changed value."""


class _Initial(Snapshot):
    """The values that every site starts with."""

    _max_parts = 2_000
    _max_items = 64

    def __init__(self, task: Task) -> None:
        self.large: dict[str, Any] = {}
        self.position: str | None = None
        self.objects: dict[int, object] = {}
        with preserve_global_state(), late_imports.isolated(task):  # modules that a method imports have variables too
            super().__init__(task, "task", copies_bytes=COPIES_BYTES)
        self.parts = self._parts
        self.caches = dict(self._cache_sizes)

    def _visit(self, name: str, value: Any) -> Iterable[tuple[str, object]]:
        self.objects[id(value)] = value
        if isinstance(value, Iterator) and not isinstance(value, io.IOBase) and not hasattr(value, "write"):
            self.position = self.position or name
        if not isinstance(value, np.ndarray | torch.Tensor):
            return super()._visit(name, value)
        if isinstance(value, torch.Tensor) and (torch.nn.parameter.is_lazy(value) or value.layout != torch.strided):
            return ()
        if value.nbytes <= max(SMALL_BYTES, self._room_bytes):
            self._room_bytes -= value.nbytes
            self._parts.append(arrays.Array(name, value, value.nbytes))
        elif not isinstance(value, torch.nn.Parameter):  # each request overwrites those of the model
            self.large[name] = value
        return ()

    def _is_holder(self, value: object) -> bool:
        return super()._is_holder(value) or type(value).__module__.startswith("sklearn.")

    def _import_module(self, name: str, names: frozenset[str]) -> object:
        try:
            return super()._import_module(name, names)
        except SystemExit as err:  # the site reports it
            raise ImportError(name) from err


class SiteVariables:
    """A hook for ``around_sites``.

    Args:
        task: The user's task, before any site has used it.
        may_stay: Whether a deployed site's process, and so its variables, would serve the next request too.

    Attributes:
        has_own_caches: Whether the sites must not share what they put in ``functools`` caches.
        own_name: A variable that the readers are known to give another value at each site.
    """

    def __init__(self, task: Task, *, may_stay: bool) -> None:
        self.has_own_caches = False
        self.own_name: str | None = None
        self._may_stay = may_stay
        self._site: str | None = None
        self._last_site: str | None = None
        self._outside: Changes = {}
        self._by_site: dict[str, Changes] = {}
        self._shared: list[parts.Part] = []
        self._switches = Counter[int]()
        self.start_from(task)

    def start_from(self, task: Task) -> None:
        """Take the present values as those that every site starts with."""
        self._task = task
        self._initial = _Initial(task)
        self._by_site.clear()
        self._changing: set[parts.Part] = set()
        self._large = [_watched(name, array) for name, array in self._initial.large.items()]
        self._changed_large: set[str] = set()
        self._site_caches = list(filter(_asks_for_site, self._initial.caches))

    def replace_task(self, task: Task) -> None:
        """Continue with a new task object, as a site does whose task has got other options."""
        self._switch("")
        self.start_from(task)
        self._switch(None)

    @contextlib.contextmanager
    def __call__(self, site: Site) -> Iterator[None]:
        """Run the block with a site's variables.

        Raises:
            FaultError: If the task keeps changing an array that is too large to copy for each site.
        """
        outer = self._site
        number = site.round if type(site.round) is int else 0
        self._switch(site.id, thorough=False)
        try:
            yield
        finally:
            self._switches[number] += outer != site.id
            self._switch(outer, thorough=number.bit_count() <= 1 and self._switches[number] <= THOROUGH_SWITCHES)
        self._check_large_arrays()

    @property
    def iterator(self) -> str | None:
        """The name of an iterator, whose position the sites share."""
        return self._initial.position

    @property
    def names(self) -> set[str]:
        """The global and attribute names that the task's code uses."""
        return self._initial.names

    @property
    def has_site_values(self) -> bool:
        """Whether any site has a value of its own."""
        return bool(self._by_site)

    def end_request(self, site: str) -> None:
        """Forget a site's values if its next request would get a new process."""
        if not self._may_stay:
            self._by_site.pop(site, None)

    def part(self) -> parts.Part:
        """Return a part for another snapshot, which notices and undoes the changes of all sites."""
        return _AllSites(self._by_site)

    def close(self) -> None:
        """Remove what the sites have left, so that the next run starts as this one did."""
        for part in self._shared:
            part.restore()
        self._clear_own_caches()

    # ---- for ``shared_caches`` ----

    def entries(self) -> dict[Entry, object]:
        """Return the values that the current site has changed."""
        found: dict[Entry, object] = {}
        for index, part in enumerate(self._initial.parts):
            if part.has_changed(thorough=True):
                found |= {(index, key): value for key, value in part.changed_entries().items()}
        return found

    def name_of(self, entry: Entry) -> str:
        """Name a variable that the current site has changed."""
        return self._initial.parts[entry[0]].name

    def keep_only(self, entries: Collection[Entry]) -> Changes:
        """Undo the current site's other changes, and return these."""
        for index, part in enumerate(self._initial.parts):
            if part.has_changed(thorough=True):
                part.restore_except({key for place, key in entries if place == index})
        return {part: part.current() for part in self._initial.parts if part.has_changed(thorough=True)}

    def assign(self, site: str, changes: Changes) -> None:
        """Replace a site's values."""
        self._by_site.pop(site, None)
        if changes:
            self._by_site[site] = changes

    def is_initial(self, value: object) -> bool:
        """Return whether an object existed before the run."""
        return id(value) in self._initial.objects

    def clear_grown_caches(self) -> None:
        """Empty the ``functools`` caches that the run has added to."""
        for cache in self.grown_caches():
            cache.cache_clear()
            self._initial.caches[cache] = 0

    def grown_caches(self) -> list[Any]:
        """Return the ``functools`` caches that the run has added to."""
        return [cache for cache, size in self._initial.caches.items() if cache.cache_info().currsize != size]

    @contextlib.contextmanager
    def sharing(self, site: str) -> Iterator[None]:
        """Give the values that a site has after the block to all sites, and to the code outside them."""
        self._by_site.clear()
        yield
        shared = self._by_site.get(site, {})
        sizes = self._initial.caches
        self._switch(site)
        self._outside = {part: value for part, value in self._outside.items() if part not in shared}
        self.start_from(self._task)
        self._initial.caches |= sizes
        self._switch(None)
        self._shared = list(shared)

    # ---- switching ----

    def _switch(self, site: str | None, *, thorough: bool = True) -> None:
        if site == self._site:
            return
        changed = [part for part in self._initial.parts if part.has_changed(thorough or part in self._changing)]
        self._changing.update(changed)
        changes = {part: part.current() for part in changed}
        for part in changed:
            part.restore()
        if self._site is None:
            self._outside = changes
        else:
            self.assign(self._site, changes)
        self._site = site
        if site is not None and site != self._last_site:
            self._last_site = site
            self._clear_own_caches()
        for value in (self._outside if site is None else self._by_site.get(site, {})).values():
            value.restore()

    def _clear_own_caches(self) -> None:
        for cache in self._site_caches:
            cache.cache_clear()
        if self.has_own_caches:
            self.clear_grown_caches()

    def _check_large_arrays(self) -> None:
        """Allow one change, which may be a preparation that every site would make alike."""
        for index, part in enumerate(self._large):
            if not part.has_changed(thorough=True):
                continue
            if part.name in self._changed_large:
                problem = f"the task changes {part.name} in place, which is too large to copy for each simulated site"
                raise FaultError(problem, hint="change a copy, or keep it in site.state", public=True)
            self._changed_large.add(part.name)
            self._large[index] = _watched(part.name, self._initial.large[part.name])


class _AllSites(parts.Part):
    """The values of all sites. A site that has any gets a new dictionary of them whenever its code has run."""

    def __init__(self, by_site: dict[str, Changes]) -> None:
        self._by_site = by_site
        self._copy: Mapping[str, Changes] = dict(by_site)

    @property
    def name(self) -> str:  # type: ignore[override]
        newer = (changes for site, changes in self._by_site.items() if changes is not self._copy.get(site))
        changes = next(newer, None) or next(iter(self._copy.values()))
        initial, changed = next(iter(changes.items()))
        return initial.name_against(changed)

    def has_changed(self, thorough: bool) -> bool:
        by_site = self._by_site
        return len(by_site) != len(self._copy) or any(by_site.get(site) is not old for site, old in self._copy.items())

    def restore(self) -> None:
        self._by_site.clear()
        self._by_site.update(self._copy)


def _watched(name: str, array: Any) -> parts.Watched:
    return parts.Watched(name, partial(arrays.fingerprint, array, with_version=False))


def _asks_for_site(cache: Any) -> bool:
    """Whether a cached function may depend on the site without taking it as an argument."""
    functions = filter(inspect.isfunction, code.definitions([cache]))
    return any("current_site" in code.names_in(function.__code__) for function in functions)
