"""The confined process of an uploaded Flower app: it imports the ServerApp, and forwards its Grid calls to the parent.

Nothing here is a security boundary, because the app can change all of it. ``confined_calls`` validates every call.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import io
import os
import pickle
import queue
import sys
import threading
import traceback
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, NoReturn

from flwr.app import Context, Message, RecordDict

from fl.flower.apps import app_copy
from fl.flower.apps.confinement import confined_secagg, confined_wire
from fl.flower.apps.grid import AppGrid, Observation, SecureRound, SecureSum
from fl.flower.apps.process import failure_reason, run_app
from fl.flower.wire.app_messages import check_ttls, content_to_bytes
from fl.flower.wire.messages import identify
from fl.system.confinement import stdlib

_ERROR_NUMBER = "_fedfleet_error_number"
"""Attribute of an exception that came from the parent, by which the parent finds its original."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ChildArguments:
    """What the parent passes to ``main``.

    Attributes:
        bundle: The app.
        directory: Where to unpack it.
        run: Flower's ``Grid.run``.
        context: The ServerApp's context.
        seed: The run's secret seed.
        channels: Pairs of file descriptors, for answers and for calls. The first pair is the main thread's.
    """

    bundle: bytes
    directory: Path
    run: Any
    context: Context
    seed: bytes
    channels: Sequence[tuple[int, int]]


class ProxyGrid(AppGrid):
    """Forwards every call to the parent. Threads share a pool of channels, so that one can wait while another sends."""

    def __init__(self, run: Any, channels: Sequence[tuple[int, int]]) -> None:
        self._run = run
        self._main, *others = [(open(answers, "rb"), open(calls, "wb")) for answers, calls in channels]  # noqa: SIM115
        # Last in, first out, so that calls from one thread also reach the Grid from one thread.
        self._free: queue.LifoQueue[tuple[IO[bytes], IO[bytes]]] = queue.LifoQueue()
        for channel in others:
            self._free.put(channel)
        self._abandoned: collections.deque[int] = collections.deque()

    def call(self, name: str, blobs: Sequence[bytes] = (), **fields: Any) -> Any:
        """Return the parent's answer to a call, or raise its exception."""
        closed = []
        with contextlib.suppress(IndexError):
            while True:
                closed.append(self._abandoned.popleft())
        pieces = confined_wire.encode({"call": name, "closed": closed, **fields}, blobs)
        is_main = threading.current_thread() is threading.main_thread()
        answers, calls = channel = self._main if is_main else self._free.get()
        try:
            calls.writelines(pieces)
            calls.flush()
            value, failure = pickle.load(answers)  # noqa: S301  # from the parent
        finally:
            if not is_main:
                self._free.put(channel)
        if failure is None:
            return value
        number, kind, arguments, attributes = failure
        error = kind.__new__(kind, *arguments)
        vars(error).update(attributes, **{_ERROR_NUMBER: number})
        raise error

    def set_run(self, run: Any) -> None:
        """See ``Grid``. The parent keeps its own run."""
        self._run = run

    @property
    def run(self) -> Any:
        """See ``Grid``."""
        return self._run

    def get_nodes(self) -> Iterable[Any]:
        """See ``Grid``."""
        return list(self.call("get_nodes"))

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """See ``Grid``."""
        return list(self._send("push_messages", list(messages)))

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """See ``AppGrid``."""
        return list(self._replies(self._send("send_and_receive", list(messages), timeout=_seconds(timeout))))

    def _send(self, name: str, messages: Sequence[Message], **fields: Any) -> Any:
        """Make a call with messages, and give them the metadata, and so the object ids, of the parent's copies."""
        check_ttls(messages)
        encoded, blobs = confined_wire.encode_messages(messages)
        sent, result = self.call(name, blobs, messages=encoded, **fields)
        for message, metadata in zip(messages, sent, strict=True):
            vars(message.metadata).update(vars(metadata))
        return result

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        return list(self.call("pull_messages", ids=[key or "" for key in message_ids]))

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """See ``AppGrid``."""
        yield from self._replies(self.call("wait", ids=list(message_ids), timeout=_seconds(timeout)))

    def _replies(self, handle: int) -> Iterator[Message]:
        try:
            while (reply := self.call("next_reply", handle=handle)) is not None:
                yield reply
        finally:
            self._abandoned.append(handle)  # not a call: the garbage collector may run this during another one

    def site_of(self, node_id: int) -> str:
        """See ``AppGrid``."""
        return str(self.call("site_of", node_id=int(node_id)))

    def observe(self, observation: Observation) -> None:
        """See ``AppGrid``."""
        records = {"metrics": observation.metrics, "arrays": observation.arrays}
        content = RecordDict({name: record for name, record in records.items() if record is not None})
        self.call("observe", [content_to_bytes(content)], kind=observation.kind, round=int(observation.round))

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """See ``AppGrid``. The parent runs the protocol, because it has the centre's key."""
        fields, blobs = confined_wire.encode_messages(messages)
        result: SecureSum = self.call("secure_round", blobs, messages=fields, settings=confined_secagg.settings_of(run))
        return result

    def wants_snapshot(self) -> bool:
        """See ``AppGrid``."""
        return bool(self.call("wants_snapshot"))

    def save_snapshot(self, state: bytes) -> None:
        """See ``AppGrid``."""
        self.call("save_snapshot", [state])

    def load_snapshot(self) -> bytes | None:
        """See ``AppGrid``."""
        state: bytes | None = self.call("load_snapshot")
        return state


def main(request: ChildArguments) -> NoReturn:
    """Run the app and report its outcome. Exits normally, so that the app's open files are flushed."""
    for stream in (sys.stdout, sys.stderr):
        assert isinstance(stream, io.TextIOWrapper)
        stream.reconfigure(line_buffering=True)
    grid = ProxyGrid(request.run, request.channels)
    identify(request.context.run_id, 0, request.context.node_id)
    stdlib.delegate_symlinks(lambda target: grid.call("symlink", target=target))
    _move_home(request.directory.with_name(app_copy.HOME))
    call = functools.partial(app_copy.serve, request.bundle, request.directory)
    try:
        confined_secagg.use_public_credentials(lambda: grid.call("public_credentials"))
        state = content_to_bytes(run_app(grid, request.context, request.seed, call).state)
    except BaseException as err:
        traceback.print_exc()
        states = []
        with contextlib.suppress(Exception):  # an invalid state must not hide the reason
            states.append(content_to_bytes(request.context.state))
        reason = stdlib.explain(failure_reason(err), err)
        grid.call("failed", states, reason=reason, error_number=getattr(err, _ERROR_NUMBER, None))
    else:
        grid.call("returned", [state])
    sys.exit()


def _move_home(home: Path) -> None:
    """Keep what the app writes to ``~`` with the run's files. Libraries' caches stay in the scratch directory."""
    home.mkdir(exist_ok=True)
    caches = {"XDG_CACHE_HOME": ".cache", "XDG_CONFIG_HOME": ".config", "FLWR_HOME": ".flwr", "KERAS_HOME": ".keras"}
    os.environ.update({name: str(Path.home() / folder) for name, folder in caches.items()}, HOME=str(home))


def _seconds(timeout: float | None) -> float | None:
    return None if timeout is None else float(timeout)
