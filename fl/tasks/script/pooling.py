"""The site's answers to a script's calls of ``pooled``. ``fedfleet_site.pooling`` is the script's end."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np

from fl.errors import FaultError, TaskError
from fl.projects.script import OWN_VALUES
from fl.tasks.script.messages import Connection, Message, malformed
from fl.tasks.script.pooled_calls import Call, CallData, WaitingCall, call_of

Pooled = Mapping[str, Any] | str
"""The run's values by the names of their calls, or ``OWN_VALUES``."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Paused:
    connection: Connection
    waiting: WaitingCall


class Calls:
    """The calls of one script's process. It pauses in a call for which the run has no values yet."""

    def __init__(self) -> None:
        self._answers: dict[str, Mapping[str, Any]] = {}
        self._checksums: dict[str, object] = {}
        self._paused: _Paused | None = None

    @property
    def is_paused(self) -> bool:
        """Whether the script waits in a call."""
        return self._paused is not None

    @property
    def waiting(self) -> WaitingCall | None:
        """The call in which the script waits."""
        return self._paused.waiting if self._paused else None

    def agree_with(self, pooled: Pooled) -> bool:
        """Return whether a new process would get the answers that this one has got."""
        return all(_answer_for(name, pooled) == answer for name, answer in self._answers.items())

    def answer(self, connection: Connection, request: Message, pooled: Pooled, *, may_pause: bool) -> None:
        """Send a call its values. Without any, fetch its records and leave it waiting.

        Raises:
            TaskError: If the call is malformed, or has no values and may not pause.
            FaultError: If the ranks have passed different data.
        """
        name = request.field("name", str)
        self._check_ranks(name, request.header.get("checksum"))
        if answer := _answer_for(name, pooled):
            self._send(connection, name, answer)
            return
        if not may_pause:
            raise _no_values()
        call = call_of(request.header.get("call"))
        if call is None and request.header.get("is_empty"):
            hint = "a site without training data can only be one of evaluation.external_sites"
            raise TaskError("the script passes pooled an array without rows", hint=hint, public=True)
        if call is None or call.name != name:
            raise malformed()
        labels = request.field("labels", dict)
        connection.send(Message({"kind": "send"}))
        data = _data_of(connection.receive(), call)
        self._paused = _Paused(connection, WaitingCall(call=call, labels=labels, data=data))

    def resume(self, pooled: Pooled, *, may_pause: bool) -> None:
        """Let a paused script continue, if the run now has its values. Raises as ``answer`` does."""
        if self._paused is None:
            return
        name = self._paused.waiting.call.name
        if answer := _answer_for(name, pooled):
            self._send(self._paused.connection, name, answer)
            self._paused = None
        elif not may_pause:
            raise _no_values()

    def end(self) -> None:
        """Have a paused script leave its call, so that it can clean up."""
        if self._paused:
            self._paused.connection.close()
            self._paused = None

    def _send(self, connection: Connection, name: str, answer: Mapping[str, Any]) -> None:
        self._answers[name] = answer
        connection.send(Message(answer))

    def _check_ranks(self, name: str, checksum: object) -> None:
        if self._checksums.setdefault(name, checksum) != checksum:
            problem = "the script's ranks pass different data to pooled"
            raise FaultError(problem, hint="pass the whole site's training data at every rank", public=True)


def _answer_for(name: str, pooled: Pooled) -> dict[str, Any] | None:
    if pooled == OWN_VALUES:
        return {"kind": "own"}
    entry = pooled.get(name) if isinstance(pooled, Mapping) else None
    if not isinstance(entry, Mapping):
        return None
    return {"kind": "values", **{key: entry.get(key) for key in ("call", "values", "errors")}}


def _no_values() -> TaskError:
    hint = "use the script that has trained the model; only a training without [privacy] computes pooled values"
    return TaskError("the script calls pooled, but the model has no values of that name", hint=hint, public=True)


def _data_of(message: Message, call: Call) -> CallData:
    people_N = message.arrays.get("people")
    values = message.below("values")
    if people_N is None or people_N.dtype != np.int64 or people_N.ndim != 1 or sorted(values) != call.sources:
        raise malformed()
    for source, values_CV in values.items():
        if values_CV.dtype != np.float64 or values_CV.shape[:-1] != (call.arguments[source].num_columns,):
            raise malformed()
        if values_CV.shape[1] % max(1, len(people_N)) or (values_CV.size and not len(people_N)):
            raise malformed()
    return CallData(people_N=people_N, has_groups=message.field("has_groups", bool), values=values)
