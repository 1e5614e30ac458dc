"""Continues data where an earlier process stopped.

An iterator cannot be stored, so a new process opens the same pass again, and reads past the batches that were used. For
that to give the same batches, the pass has generators of its own, and what has changed inside the data is
as at its start. Data that can be read only once is read past all earlier passes too.
"""

from __future__ import annotations

import collections
import collections.abc
import gc
import io
import itertools
import operator
import types
from typing import Any, Callable, Iterable, Iterator

from . import api, parts, seeds
from .contents import MAX_DEPTH, MAX_PARTS, Contents, parts_of

streams: list[Stream] = []
"""Those that the script has created before its loop."""


def streamed() -> dict[str, Any]:
    """Return the parts of the streams' data by name, which their positions restore."""
    return {f"stream {index} data{path}": part for index, it in enumerate(streams) for path, part in parts_of(it.data)}


class Position:
    """A position in some data.

    Args:
        name: Tells it from the script's other data.
        may_pause: Whether a round can end within a pass.
    """

    def __init__(self, name: str, *, may_pause: bool) -> None:
        self._name = name
        self._may_pause = may_pause
        self._data: Any = None
        self._contents = Contents(name)
        self._lengths: list[int] = []
        self._key = b""
        self._at_start: dict[str, Any] = {}
        self.generators: seeds.OwnGenerators | None = None
        self.used = 0
        """The batches of the present pass that training has used; 0 between passes."""

    def watch(self, data: Any) -> None:
        """Name the data, before it is read. A library that builds its loader again calls this again."""
        self._data = data
        self._contents.watch(data)

    def open(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Start a pass, or continue the one that was restored."""
        skipped = self.used
        if not skipped:
            self._key = seeds.new_key(self._name, len(self._lengths))
            self._at_start = self._contents.read(is_copied=True) if self._may_pause else {}
            self._lengths.append(0)
        self._lengths[-1] = 0
        if skipped:
            present = self._contents.read(is_copied=False)
            self._contents.restore(self._contents.copied(self._at_start))
        restart_workers(part for _, part in parts_of(self._data))
        self.generators = seeds.OwnGenerators(self._key) if self._may_pause else None
        batches = self._counted(self.generators.reading(start) if self.generators else start())
        collections.deque(itertools.islice(batches, skipped), maxlen=0)
        if skipped:
            self._contents.restore(present)  # the loop may have changed the data within the pass
        return batches

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in _rest(batches):
            self._lengths[-1] += 1
            yield batch

    def state_dict(self) -> dict[str, Any]:
        """Return what ``load_state_dict`` needs."""
        present = self._contents.read(is_copied=False)
        inner = self._at_start if self.used else present
        return {"used": self.used, "lengths": list(self._lengths), "key": self._key, "inner": inner, "present": present}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Prepare data that this process has not read yet, so that ``open`` continues."""
        self.used = state["used"]
        self._lengths = list(state["lengths"])
        self._key = state["key"]
        if any(isinstance(part, collections.abc.Iterator) for _, part in parts_of(self._data)):
            sources = self._data if isinstance(self._data, list) else [self._data]
            earlier = self._lengths[:-1] if self.used else self._lengths
            for length, source in itertools.product(earlier, sources):
                collections.deque(itertools.islice(source, length), maxlen=0)
        self._at_start = self._contents.continued(state["inner"])
        self._contents.restore(self._contents.continued(state["present"]))
        self._contents.restore_generators(self._at_start)


def _rest(batches: Iterator[Any]) -> Iterator[Any]:
    """Yield without calling ``iter``, which would start one of Lightning's combined loaders again."""
    batch = next(batches, _rest)
    while batch is not _rest:
        yield batch
        batch = next(batches, _rest)


def restart_workers(loaders: Iterable[Any]) -> None:
    """Make loaders start new workers, as in a new process, because persistent ones keep their generators."""
    for loader in loaders:
        if api.is_instance(loader, "torch.utils.data", "DataLoader") and vars(loader).get("persistent_workers"):
            loader._iterator = None


class Stream:
    """The iterator of ``fedfleet_script.stream``. Data with ``state_dict`` continues without being read again."""

    def __init__(self, data: Iterable[Any]) -> None:
        self.data: Any = data
        self._position = Position(f"stream {len(streams)}", may_pause=True)
        self._position.watch(data)
        self._epoch = 0
        self._batches: Iterator[Any] | None = None
        self._saved: Any = None
        self._is_stateful = hasattr(data, "state_dict") and bool(parts.accessors_of(data))
        if not api.run.has_loop:
            streams.append(self)

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Any:
        while True:
            if self._batches is None:
                self._batches = self._open()
            batch = next(self._batches, self)
            if batch is not self:
                self._position.used += 1
                return batch
            if not self._position.used:
                raise api.UsageError("empty")
            self._position.used = 0
            self._batches = None
            self._epoch += 1

    def _open(self) -> Iterator[Any]:
        api.set_epoch(self.data, self._epoch)
        if self._saved is None:
            return self._position.open(lambda: iter(self.data))
        data_state, generator_states = self._saved
        self._saved = None
        self.data.load_state_dict(data_state)
        placeholders = itertools.repeat(None, self._position.used)
        batches = self._position.open(lambda: itertools.chain(placeholders, self.data))
        assert self._position.generators
        self._position.generators.states = generator_states
        return batches

    def state_dict(self) -> dict[str, Any]:
        """Return the position."""
        saved = self._saved
        if self._is_stateful and self._batches is not None and self._position.generators:
            saved = self.data.state_dict(), self._position.generators.states
        return {"epoch": self._epoch, "position": self._position.state_dict(), "saved": saved}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue at a position."""
        here = self._epoch, self._position.used
        there = state["epoch"], state["position"]["used"]
        if here == there:
            return
        if self._batches is not None and here[0] == there[0] and here < there:  # the script has looked at a batch
            collections.deque(itertools.islice(self, there[1] - here[1]), maxlen=0)
            return
        self._epoch = state["epoch"]
        self._saved = state["saved"]
        self._batches = None
        self._position.load_state_dict(state["position"])


def _held_by(iterator: Any) -> list[Any]:
    values = gc.get_referents(iterator)
    for holder in [value for value in values if isinstance(value, (types.FrameType, tuple))]:
        values += gc.get_referents(holder)[:MAX_PARTS]
    return [*values, *getattr(iterator, "__dict__", {}).values()]


def contains(iterator: Any, other: Any, depth: int = 0) -> bool:
    """Whether an iterator is another one, or takes its items from it."""
    inner = (value for value in _held_by(iterator) if isinstance(value, collections.abc.Iterator))
    return iterator is other or (depth < MAX_DEPTH and any(contains(value, other, depth + 1) for value in inner))


def progress_of(iterator: Any, depth: int = 0) -> object:
    """Return a value that changes when an iterator advances, as far as Python shows that."""
    if isinstance(iterator, io.IOBase):
        try:
            return None if iterator.closed or iterator.writable() or not iterator.seekable() else iterator.tell()
        except OSError:  # a text file refuses while it is iterated
            return "reading"
    if isinstance(iterator, itertools.count):
        return repr(iterator)
    values = _held_by(iterator)
    inner = [value for value in values if isinstance(value, collections.abc.Iterator) and not isinstance(value, Stream)]
    nested = [progress_of(value, depth + 1) for value in inner] if depth < MAX_DEPTH else []
    is_builtin = type(iterator).__module__ == "builtins"
    hint = operator.length_hint(iterator) if is_builtin else 0
    return hint, {value for value in values if type(value) is int}, set(map(repr, nested))
