"""Lets a round of a Flower app train once, although the count of rows and each attempt ask for its result.

Until the site signs the round's survivors, a record of ``context.state`` has the app's reply and its state after the
training. A large reply is not stored. The record then has the state from before, from which the app trains again.
The record stays at the site, and does not outlive the site's process.

Guarantee: of the attempts in which one reply is masked, at most one can be unmasked; see ``fl.worker.stored_update``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from typing import Any

from flwr.app import ConfigRecord, Context, Message, RecordDict

from fl.flower import node
from fl.flower.wire.messages import records_from_bytes, records_to_bytes
from fl.secagg.config import RoundConfig
from fl.secagg.parameters import exclude_each_other

MAX_REPLY_BYTES = 8 << 20
"""The largest model whose update is stored in every round, in case that the attempt fails."""
MAX_COUNTED_REPLY_BYTES = 64 << 20
"""The same for the count of rows, after which the update is certainly needed."""
MAX_STATE_BYTES = 256 << 20
"""With a larger state nothing is stored, because a context must fit into one message."""

_OWN_RECORDS = (node.RECORD, node.RELEASE, node.STORED_TRAINING)


class StoredTraining:
    """The training for one request of the stage ``mask``.

    Args:
        context: The site's context.
        step: The same for all requests of one round.
        is_count: Whether only the number of examples is summed. The app's state then stays as it is.
    """

    def __init__(self, context: Context, step: str, *, is_count: bool) -> None:
        self._context = context
        self._step = step
        self._is_count = is_count
        self._round = ""
        self._cohort: list[str] = []

    def accept(self, config: RoundConfig, cohort: Collection[str], _model_digest: bytes) -> None:
        """Record the attempt as the protocol has verified it, because the request's own numbers are not signed."""
        self._round = f"{config.round} {config.run_id}"
        self._cohort = sorted(cohort)

    def reply(self, request: Message, train: Callable[[], RecordDict]) -> RecordDict:
        """Return the content of the app's reply: the stored one if it may be used, or else the result of ``train``."""
        stored: dict[str, Any] = dict(self._context.state.config_records.get(node.STORED_TRAINING, {}))
        is_same_round = stored.get("step") == self._step
        if is_same_round and "reply" not in stored:
            self._restore(stored["state"])
        elif is_same_round and stored["request"] == request.content.object_id and self._may_reuse(stored):
            self._store(stored)
            if not self._is_count:
                self._restore(stored["state"])
            return records_from_bytes(stored["reply"])
        erase(self._context)
        return self._train(request, train)

    def _train(self, request: Message, train: Callable[[], RecordDict]) -> RecordDict:
        model_bytes = sum(record.count_bytes() for record in request.content.array_records.values())
        keeps_reply = model_bytes <= (MAX_COUNTED_REPLY_BYTES if self._is_count else MAX_REPLY_BYTES)
        request_id = request.content.object_id if keeps_reply else ""  # before the app changes the message
        before = self._state() if self._is_count or not keeps_reply else b""
        try:
            content = train()
            state = self._state() if keeps_reply else before
        finally:
            if self._is_count:
                self._restore(before)
        stored: dict[str, Any] = {"step": self._step, "state": state}
        if keeps_reply:
            stored |= {"request": request_id, "reply": records_to_bytes(content), "round": "", "cohorts": []}
        if len(state) <= MAX_STATE_BYTES:
            self._store(stored)
        return content

    def _may_reuse(self, stored: dict[str, Any]) -> bool:
        if self._is_count:
            return True
        are_exclusive = all(exclude_each_other(json.loads(cohort), self._cohort) for cohort in stored["cohorts"])
        return stored["round"] in ("", self._round) and are_exclusive

    def _store(self, stored: dict[str, Any]) -> None:
        """Store the record, with this attempt among those in which its reply is masked."""
        if "reply" in stored and not self._is_count:
            stored = stored | {"round": self._round, "cohorts": sorted({*stored["cohorts"], json.dumps(self._cohort)})}
        self._context.state[node.STORED_TRAINING] = ConfigRecord(stored)

    def _state(self) -> bytes:
        """Serialise the app's part of ``context.state``."""
        records = {name: record for name, record in self._context.state.items() if name not in _OWN_RECORDS}
        return records_to_bytes(RecordDict(records))

    def _restore(self, content: bytes) -> None:
        state = self._context.state
        for name in set(state).difference(_OWN_RECORDS):
            del state[name]
        state.update(records_from_bytes(content))


def erase(context: Context) -> None:
    """Delete the record."""
    context.state.pop(node.STORED_TRAINING, None)
