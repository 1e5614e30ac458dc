"""Holds a run's task, data and model in a site's process, and decides when each is still valid."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import gc
import inspect
import logging
import os
import sys
import weakref
from collections.abc import Callable, Collection, Hashable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from fl.data import data_warnings
from fl.system.current_task import task_process
from fl.system.current_task.task_times import timed
from fl.tasks.base import Site, Task, has_fit
from fl.tasks.interface import loaded_parts, opt_in
from fl.tasks.interface.site import current_site
from fl.tasks.keep_loaded import effects
from fl.tasks.keep_loaded.shared_task import SharedTask
from fl.tasks.runtime import scratch
from fl.tasks.runtime.file_changes import WatchedFiles
from fl.tasks.user_code import code, seeds

if TYPE_CHECKING:
    from torch import nn

    from fl.tasks.user_code.snapshots.first_state import DataSnapshot, ModelSnapshot, TaskSnapshot

log = logging.getLogger(__name__)
T = TypeVar("T")

OWN_STATE = (
    "the task carries {} from one request to the next, so a resumed run may give another model; "
    "keep such values in fl.current_site().state, or set run.keep_loaded = false"
)
CHANGING_FILES = (
    "the site's files keep changing, so its data is read again despite run.keep_loaded; "
    "write caches and logs outside the data directory"
)
CHANGING_DATA = (
    "the data is read again for each request despite run.keep_loaded, because using it changes an array, an iterator "
    "or a generator in it; change copies, open files where they are read, and draw from the global generators"
)
SHARED_STATE = (
    "the data is read again for each request despite run.keep_loaded, because a reader changes {}, "
    "which the other reader or its data may use; give each reader its own objects, and cache with functools.cache"
)
REPEATS = 3
"""Reading again is reported once it has happened so often."""


@dataclasses.dataclass(slots=True, kw_only=True)
class _Data:
    value: Any
    settings: Site
    sites: tuple[Site, Site]
    """The reader's argument and ``current_site()``, which a dataset may hold."""
    effects: effects.Effects
    attributes: dict[str, Any]
    """What the reader has stored in the task. Another reader may overwrite it."""
    snapshot: DataSnapshot | None


@dataclasses.dataclass(slots=True, kw_only=True)
class _Model:
    value: nn.Module
    key: Hashable
    site: Site
    effects: effects.Effects
    snapshot: ModelSnapshot


_latest: list[LoadedRun] = []


def for_request(key: object, create: Callable[[], Task]) -> LoadedRun:
    """Return what the process has loaded under this key. If it may not stay, the result serves only this request."""
    may_stay = task_process.current().may_stay
    if may_stay and _latest and _latest[0].key == key and _latest[0].pid == os.getpid():
        run = _latest.pop()
        run.renew_if_stale(create)
    else:
        if _latest:
            _latest.pop().forget()
        run = LoadedRun(key, create(), may_stay=may_stay)
    if may_stay:
        _latest.append(run)
    return run


class LoadedRun:
    """A task with its data and its model. The task object stays too, because a reader may have set its attributes.

    A simulated site passes ``shared``. Its run keeps no model, never changes the task's variables, reports nothing to
    the centre, and leaves it to the caller to watch the files.
    """

    def __init__(self, key: object, task: Task, *, may_stay: bool, shared: SharedTask | None = None) -> None:
        self.key = key
        self.task = task
        self.may_stay = may_stay
        self.pid = os.getpid()
        self._shared = shared
        self._is_custom = shared.is_custom if shared else not code.is_built_in(type(task))
        self._data: dict[Hashable, _Data] = {}
        self._used: set[Hashable] = set()
        self._per_request: set[Hashable] = set()
        self._files: WatchedFiles | None = None
        self._model: _Model | None = None
        self._built: weakref.ref[nn.Module] | None = None
        self._is_lending = False
        self._is_lent = False
        self._counts = collections.Counter[Hashable]()
        self._findings: dict[str, data_warnings.DataWarning] = {}
        self._initial = self._task_snapshot()
        self._reader_generators: set[str] = set()
        self._reader_flags: set[str] = set()
        """The task's boolean attributes that the first reader has changed."""
        self._readers_interfere = False
        self._has_answered = False
        self._is_stale = False
        self.resampling: set[str] = set()
        """The libraries that ``train_data`` is known to resample with."""

    def renew_if_stale(self, create: Callable[[], Task]) -> None:
        """Start again with a new task if the site's files have changed, or what is loaded cannot be trusted."""
        if self._files and (path := self._files.changed()):
            log.info("reading the data again, because %s has changed", path)
            self._report(CHANGING_FILES, after=REPEATS, detail=path)
            self._is_stale = True
        if self._is_stale or self._readers_interfere:
            self._is_stale = False
            self.forget()
            self.task = create()
            self._initial = self._task_snapshot()

    def forget(self) -> None:
        """Drop everything that may have come from the site's files."""
        self.forget_data()
        self._model = None
        if snapshot := self._task_snapshot():
            snapshot.clear_caches()
        if self._initial:  # empties the caches in classes and global variables
            self._initial.undo_changes(self._reader_generators)

    def forget_data(self) -> None:
        """Drop the readers' results."""
        self._data.clear()
        self.resampling = set()

    def note_resampling(self, libraries: set[str]) -> None:
        """Free the training set of the stable seed, because each round reads its own."""
        self._explain("train_data draws random numbers that evaluation_data does not")
        if self._data.pop(("training", False), None):
            self.resampling = libraries

    @contextlib.contextmanager
    def computing(self, kind: str) -> Iterator[None]:
        """Enclose a request's computation. Afterwards reset the data, and warn of state that the task carries on."""
        before = self._task_snapshot()
        self._counts[kind] += 1
        try:
            with scratch.request(task_process.current().working_copy), self._intercepting_readers():
                try:
                    yield
                finally:
                    if self._shared and not self._shared.has_same_variables():  # a reset could undo such a change
                        self.forget_data()
        finally:
            self._has_answered = True
            while self._used:
                self._reset(self._used.pop())
        if self._counts[kind] == 1:  # the first request of a kind fills caches and sets flags
            before = self._task_snapshot()
        stored = {key for data in self._data.values() for key in data.attributes}
        if before and not self._readers_interfere and (name := _attempt(functools.partial(before.own_state, stored))):
            self._report(OWN_STATE, before.describe(name), detail=name)
        while self._findings:
            finding = self._findings.popitem()[1]
            data_warnings.warn(finding.message, public=finding.public)

    def read(self, site: Site, name: Hashable | None, reader: Callable[[], T]) -> T:
        """See ``fl.tasks.interface.loaded_parts.read``."""
        if name is None:
            return self._call(reader)[0]
        current = _attempt(current_site) or site
        if site.split != current.split or (name == "training" and not self.may_stay):
            return self._call(reader)[0]
        slot = name, bool(site.secret)
        settings = _settings(site)
        if self._shared and not self._shared.is_unchanged():
            self.forget_data()
            self._shared.remember()
        self._reset(slot)
        self._used.add(slot)
        if slot in self._data and self._data[slot].settings == settings:
            return self._reuse(self._data[slot], site)  # type: ignore[no-any-return]
        self._data.pop(slot, None)
        self._watch_files(site)
        states = seeds.global_states()
        attributes = dict(vars(self.task))
        has_earlier_state = not self._readers_interfere and self._has_answered and self._used == {slot}
        value, recorded = self._call(reader)
        if self._readers_interfere and has_earlier_state:  # which a new process would not have had
            del value
            self.forget()
            return self.read(site, name, reader)
        if self._shared and not self._shared.has_same_variables():
            self.forget_data()
            self._explain("a reader changes a variable of the task")
        elif recorded.uses_request and self._is_custom:
            self._per_request.add(slot)
            self._explain("a reader uses site.round or site.state, or copies the site")
        elif not states.items() <= seeds.global_states().items():
            self._explain("a reader that fit or evaluate calls draws random numbers")
        else:
            if slot in self._per_request:
                self._report(OWN_STATE, "cached data that depends on site.round or site.state")
            if self._shared and not self._shared.is_unchanged():  # to watch the new values in caches too
                self._shared.remember()
            snapshot = None
            if self._is_custom:
                snapshot = _attempt(lambda: self._data_snapshot(value, is_evaluated=name == "evaluation"))
            stored = {key: new for key, new in vars(self.task).items() if attributes.get(key) is not new}
            self._data[slot] = _Data(
                value=value,
                settings=settings,
                sites=(site, current),
                attributes=stored,
                effects=recorded,
                snapshot=snapshot,
            )
        return value

    def _data_snapshot(self, value: object, *, is_evaluated: bool) -> DataSnapshot:
        from fl.tasks.user_code.snapshots.first_state import DataSnapshot  # imports torch

        if not self._shared:
            return DataSnapshot(value, self.task, is_evaluated=is_evaluated)
        # A cache of augmented examples would make a simulation depend on which process has trained the site before.
        shared = self._shared.objects()
        return DataSnapshot(value, self._shared.task, is_evaluated=is_evaluated, keeps_caches=False, shared=shared)

    def _reuse(self, data: _Data, site: Site) -> Any:
        for held_site in data.sites:
            _advance(held_site, site)
        vars(self.task).update(data.attributes)
        data.effects.repeat()
        return data.value

    def _call(self, reader: Callable[[], T]) -> tuple[T, effects.Effects]:
        before = self._task_snapshot()
        attributes = dict(vars(self.task))
        with loaded_parts.using(None), effects.recorded() as recorded:
            value = reader()
        if before and _attempt(before.has_changed):  # ``model`` may use what the reader has stored
            self._model = None
            self._protect_other_data(before, attributes)
        if before:
            self._check_flags(before, attributes)
        if before and before.has_used_cache():  # a new process would have run the cached function
            for other in self._data.values():
                recorded.fingerprint = recorded.fingerprint or other.effects.fingerprint
                recorded.warnings = list(dict.fromkeys([*other.effects.warnings, *recorded.warnings]))
            recorded.repeat()
        return value, recorded

    def _protect_other_data(self, before: TaskSnapshot, attributes: dict[str, Any]) -> None:
        """After a reader has changed the task's state, make sure that other data is never used with that change."""
        current = vars(self.task)
        overwritten = {key: old for key, old in attributes.items() if current.get(key) is not old}
        for other in self._data.values():
            other.attributes = overwritten | other.attributes
        self._reader_generators |= before.advanced_generators()
        if name := _attempt(functools.partial(before.own_state, current, with_settings=True)):
            self._note_interference(before, name)

    def _check_flags(self, before: TaskSnapshot, attributes: dict[str, Any]) -> None:
        """Find a boolean attribute of the task that one reader sets, while the other may rely on its default."""
        flags = {key: value for key, value in vars(self.task).items() if isinstance(value, bool)}
        changed = {key for key, value in flags.items() if attributes.get(key) is not value}
        if not self._data:
            self._reader_flags |= changed
            return
        inherited = self._reader_flags - changed
        created = changed - attributes.keys()
        self._reader_flags.clear()
        if names := inherited | created:
            self._note_interference(before, min(names))

    def _note_interference(self, before: TaskSnapshot, name: str) -> None:
        self._readers_interfere = True
        self._report(SHARED_STATE, before.describe(name), detail=name)

    def _reset(self, slot: Hashable) -> None:
        if slot not in self._data or not self._is_custom:
            return
        snapshot = self._data[slot].snapshot
        if snapshot is None or not _attempt(snapshot.reset):
            del self._data[slot]
            if snapshot and not snapshot.iterator:  # a cache of the task may hold the changed array too
                self._is_stale = True
            self._report(CHANGING_DATA, after=REPEATS)
        elif snapshot.has_carried_state:
            self._report(OWN_STATE, "values in its dataset")

    def _watch_files(self, site: Site) -> None:
        if self.may_stay and not self._shared and self._files is None and (root := data_root(self.task, site)):
            self._files = WatchedFiles(root)

    @contextlib.contextmanager
    def _intercepting_readers(self) -> Iterator[None]:
        """Also keep the data that a task's own ``fit`` or ``evaluate`` reads."""
        has_own_loop = self.may_stay and (has_fit(self.task) or opt_in.uses(self.task, "evaluate"))
        with contextlib.ExitStack() as stack:
            for name in ("train_data", "evaluation_data") if has_own_loop else ():
                owner = next(cls for cls in type(self.task).__mro__ if name in vars(cls))
                if inspect.isfunction(reader := vars(owner)[name]):
                    setattr(owner, name, _intercepted(reader))
                    stack.callback(setattr, owner, name, reader)
            yield

    @contextlib.contextmanager
    def lending_model(self) -> Iterator[None]:
        """Let the first call of ``model`` in the block have the loaded model."""
        if self._is_lending or self._shared or not self.may_stay:
            yield
            return
        self._is_lending = True
        try:
            yield
            with timed("loading"):
                if self._is_lent and self._model and not _attempt(self._model.snapshot.reset):
                    data_warnings.log_once("the model is built for each request, because its changes cannot be undone")
                    self._model = None
        except BaseException:
            self._model = None
            raise
        finally:
            self._is_lending = False
            self._is_lent = False

    def model(
        self, key: Hashable, loaded: Collection[str], build: Callable[[], tuple[nn.Module, Collection[str]]]
    ) -> nn.Module:
        """Return a model that is as new, except for the tensors that the caller is about to load.

        Args:
            key: Identifies the frozen base.
            loaded: The names of those tensors.
            build: Returns a new, verified model and the names of its frozen tensors.
        """
        import torch

        if self._is_lent or not self._is_lending:
            self._model = None  # so that it takes no memory beside the new one
            return build()[0]
        self._is_lent = True
        if self._model and self._model.key == key and self._model.snapshot.loaded.issubset(loaded):
            _advance(self._model.site, current_site())
            self._model.effects.repeat()
            return self._model.value
        self._model = None
        if self._built and self._built() is not None:  # a reference cycle would hold its memory for many rounds
            gc.collect()
        with loaded_parts.using(None), effects.recorded() as recorded, torch.enable_grad():
            model, frozen = build()
        self._built = weakref.ref(model)
        if recorded.uses_request:
            return model
        if snapshot := _attempt(lambda: _snapshots().ModelSnapshot(model, self.task, loaded, frozen)):
            self._model = _Model(value=model, key=key, site=current_site(), effects=recorded, snapshot=snapshot)
        return model

    def _task_snapshot(self) -> TaskSnapshot | None:
        if self._shared or not (self.may_stay and self._is_custom and "torch" in sys.modules):
            return None
        return _attempt(lambda: _snapshots().TaskSnapshot(self.task))

    def _report(self, template: str, subject: str = "", *, after: int = 1, detail: str = "") -> None:
        """Warn once, at the end of the request. ``detail`` stays at the site."""
        self._counts[template] += 1
        if self._counts[template] == after and self.may_stay and self._is_custom and not self._shared:
            public = template.format(subject)
            self._findings[template] = data_warnings.DataWarning(f"{public} ({detail})" if detail else public, public)

    def _explain(self, reason: str) -> None:
        message = f"the data is read again for each request, because {reason}"
        if self._shared:  # whose log is the user's terminal
            _note_once(message)
        elif self.may_stay:
            data_warnings.log_once(message)


@functools.cache
def _note_once(message: str) -> None:
    log.info("%s", message)


def data_root(task: Task, site: Site) -> Path | None:
    """Return the file or directory whose changes make a site read its data again."""
    root = site.data_dir or (None if site.access.is_confined else getattr(task, "path", None))
    return root if isinstance(root, Path) else None


@functools.lru_cache(maxsize=2)  # a new function in the task's class would count as a changed variable
def _intercepted(reader: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(reader)
    def read(task: Task, *arguments: Any, **keywords: Any) -> Any:
        call = functools.partial(reader, task, *arguments, **keywords)
        values = [*arguments, *keywords.values()]
        if len(values) != 1 or values[0] is None or values[0] is not _attempt(current_site):
            return call()
        caller = sys._getframe(1)  # each place gets its own object, which it may change
        return loaded_parts.read(task, current_site(), (reader, caller.f_code, caller.f_lasti), call)

    return read


def _settings(site: Site) -> Site:
    """Return a value that is equal for sites that read the same data. Masking affects only the reply."""
    access = dataclasses.replace(site.access, is_masked=False)
    return dataclasses.replace(site, access=access, state=Site(site.id).state)


def _advance(held: Site, current: Site) -> None:
    """Update a site that a dataset or a model may hold, and may ask for the round."""
    for name in effects.PER_REQUEST:
        object.__setattr__(held, name, getattr(current, name))


def _attempt(action: Callable[[], T]) -> T | None:
    """Return ``None`` if the action fails: a task's objects may raise anything when they are inspected."""
    try:
        return action()
    except Exception:
        log.debug("cannot inspect the task's objects", exc_info=True)
        return None


def _snapshots() -> Any:
    from fl.tasks.user_code.snapshots import first_state  # imports torch

    return first_state
