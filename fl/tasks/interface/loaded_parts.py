"""What a site's process keeps between the requests of a run: the task, its data and its model.

``keep_loaded.run.LoadedRun`` holds them. This is its interface for the code that reads data and builds models.
"""

from __future__ import annotations

import contextlib
import contextvars
import os
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from fl.system.current_task.task_times import Part, timed

if TYPE_CHECKING:
    from torch import nn

    from fl.tasks.interface.site import Site

T = TypeVar("T")


class Keeper(Protocol):
    """See ``keep_loaded.run.LoadedRun``, which imports the modules that use this one."""

    task: Any
    may_stay: bool
    pid: int
    resampling: set[str]

    def computing(self, kind: str) -> contextlib.AbstractContextManager[None]: ...
    def read(self, site: Site, name: Hashable | None, reader: Callable[[], T]) -> T: ...
    def forget_data(self) -> None: ...
    def note_resampling(self, libraries: set[str]) -> None: ...
    def lending_model(self) -> contextlib.AbstractContextManager[None]: ...
    def model(
        self, key: Hashable, loaded: Collection[str], build: Callable[[], tuple[nn.Module, Collection[str]]]
    ) -> nn.Module: ...


_serving: contextvars.ContextVar[Keeper | None] = contextvars.ContextVar("loaded run", default=None)


@contextlib.contextmanager
def using(run: Keeper | None) -> Iterator[None]:
    """Take data and models from ``run`` during the block; with ``None``, read and build them again."""
    token = _serving.set(run)
    try:
        yield
    finally:
        _serving.reset(token)


def run_of(task: Any) -> Keeper | None:
    """Return what is loaded for a task. A fork gets nothing, because it would share the offsets of open files."""
    run = _serving.get()
    return run if run and run.task is task and run.pid == os.getpid() else None


def read(task: Any, site: Site, name: Hashable | None, reader: Callable[[], T]) -> T:
    """Return ``reader()``, or its earlier result under the same name. A result without a name does not stay loaded."""
    run = run_of(task)
    with timed("loading"):
        return run.read(site, name, reader) if run else reader()


def before_training(task: Any) -> None:
    """Free the data that only the current request could have reused."""
    if (run := run_of(task)) and not run.may_stay:
        run.forget_data()


@contextlib.contextmanager
def working(task: Any, part: Part) -> Iterator[None]:
    """Time one training or evaluation, and lend it the loaded model, which is reset afterwards."""
    run = run_of(task)
    with timed(part), run.lending_model() if run else contextlib.nullcontext():
        yield
