"""Executes the calls of a confined ServerApp on the real Grid, after validating each one."""

from __future__ import annotations

import collections
import contextlib
import itertools
import math
import typing
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

from flwr.app import Message, Metadata, RecordDict

from fl.config.names import printable
from fl.errors import FLError, RunError
from fl.flower.apps.confinement.confined_secagg import SecureRounds
from fl.flower.apps.confinement.confined_wire import Call, InvalidCallError
from fl.flower.apps.grid import AppGrid, Observation
from fl.journal.app_run import FILES, REPLAY
from fl.system.confinement.centre_confinement import create_link

MAX_OPEN_WAITS = 10_000
MAX_METRICS_BYTES = 1024**2
"""Limit of the metrics in one observation."""
MAX_REASON_CHARS = 1000

_KINDS = typing.get_args(typing.get_type_hints(Observation)["kind"])
_RETAINED_ERRORS = 64
SCRATCH_DIRECTORY = Path(REPLAY, "scratch")
"""The child's temporary files while it runs. They are below ``REPLAY``, which backups leave out."""


class GridService:
    """The parent's end of ``confined_child.ProxyGrid``. It is as thread-safe as the Grid.

    Args:
        grid: The top layer of the run's Grid.
        journal_directory: The run's directory.

    Attributes:
        outcome: The app's final ``context.state`` or its error; ``None`` while it runs.
        state_at_failure: The ``context.state`` of an app that raised an exception.
    """

    def __init__(self, grid: AppGrid, journal_directory: Path) -> None:
        self.outcome: RecordDict | Exception | None = None
        self.state_at_failure: RecordDict | None = None
        self._grid, self._numbers = grid, itertools.count()
        self._waits: dict[int, Iterator[Message]] = {}
        self._errors: collections.deque[tuple[int, Exception]] = collections.deque(maxlen=_RETAINED_ERRORS)
        secure = SecureRounds(grid, journal_directory)
        scratch, files = journal_directory / SCRATCH_DIRECTORY, journal_directory / FILES
        self._handlers: dict[str, Callable[[Call], object]] = {
            "get_nodes": lambda _: list(grid.get_nodes()),
            "push_messages": self._push_messages,
            "send_and_receive": self._send_and_receive,
            "pull_messages": lambda call: list(grid.pull_messages(call.list_of("ids", str))),
            "wait": lambda call: self._open(grid.wait(call.list_of("ids", str), _timeout(call))),
            "next_reply": lambda call: next(self._waits.get(call.get("handle", int), iter(())), None),
            "site_of": lambda call: grid.site_of(call.get("node_id", int)),
            "observe": lambda call: grid.observe(_observation(call)),
            "public_credentials": lambda _: secure.public_credentials(),
            "secure_round": secure.run,
            "wants_snapshot": lambda _: grid.wants_snapshot(),
            "save_snapshot": lambda call: grid.save_snapshot(call.blob()),
            "load_snapshot": lambda _: grid.load_snapshot(),
            "symlink": lambda call: create_link(call.get("target", str), scratch, files),
            "returned": self._returned,
            "failed": self._failed,
        }

    def answer(self, call: Call) -> tuple[object, object]:
        """Execute a call, and return its result or a description of its exception, which the app may catch.

        Raises:
            InvalidCallError: If the call is malformed or over a limit.
        """
        handler = self._handlers.get(call.get("call", str))
        if handler is None or self.outcome is not None:
            raise InvalidCallError("it is unknown, or follows the end of the app")
        try:
            for handle in call.list_of("closed", int):
                self._close(handle)
            return handler(call), None
        except InvalidCallError:
            raise
        except Exception as err:
            self._errors.append((number := next(self._numbers), err))
            if isinstance(err, FLError):
                attributes = {"message": err.message, "hint": err.hint, "code": err.code, "key": err.key}
                return None, (number, type(err), (err.message,), attributes)
            # Only the text, because a library's exception may refer to a request with Flower's token.
            kind = type(err) if type(err) in (ValueError, TypeError, KeyError) else RuntimeError
            return None, (number, kind, (str(err),), {})

    def _close(self, handle: int) -> None:
        if isinstance(replies := self._waits.pop(handle, None), Generator):
            with contextlib.suppress(ValueError):  # another thread is waiting in it
                replies.close()

    def _push_messages(self, call: Call) -> tuple[list[Metadata], list[str]]:
        messages = call.messages()
        accepted = list(self._grid.push_messages(messages))
        return [message.metadata for message in messages], accepted

    def _send_and_receive(self, call: Call) -> tuple[list[Metadata], int]:
        """Hand the replies over one by one, so that the two processes do not both hold all of them."""
        messages = call.messages()
        replies = collections.deque(self._grid.send_and_receive(messages, timeout=_timeout(call)))
        handle = self._open(replies.popleft() for _ in range(len(replies)))
        return [message.metadata for message in messages], handle

    def _open(self, replies: Iterator[Message]) -> int:
        """Return a handle for ``next_reply``."""
        if len(self._waits) >= MAX_OPEN_WAITS:
            raise InvalidCallError(f"more than {MAX_OPEN_WAITS:,} calls are waiting for replies")
        self._waits[handle := next(self._numbers)] = replies
        return handle

    def _returned(self, call: Call) -> None:
        self.outcome = call.content()

    def _failed(self, call: Call) -> None:
        self.state_at_failure = call.content() if call.blobs else None
        original = dict(self._errors).get(call.get("error_number", int, type(None)))
        self.outcome = original or RunError(printable(call.get("reason", str)[:MAX_REASON_CHARS]))


def _timeout(call: Call) -> float | None:
    timeout: float | None = call.get("timeout", float, type(None))
    if timeout is not None and math.isnan(timeout):
        raise InvalidCallError("its timeout is not a number")
    return timeout


def _observation(call: Call) -> Observation:
    kind, number, content = call.get("kind", str), call.get("round", int), call.content()
    metrics = content.metric_records.get("metrics")
    if kind not in _KINDS or not 0 <= number < 2**31:
        raise InvalidCallError("its kind or round is out of range")
    if metrics is not None and len(metrics.deflate()) > MAX_METRICS_BYTES:
        raise InvalidCallError(f"its metrics exceed {MAX_METRICS_BYTES:,} bytes")
    return Observation(kind=kind, round=number, metrics=metrics, arrays=content.array_records.get("arrays"))
