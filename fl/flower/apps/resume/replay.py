"""The Grid layer that resumes a Flower app: it records the result of each call, and replays them after a restart.

A restarted app runs from its beginning. Until it has caught up, each call is answered from the ``recording`` without
reaching the next layer, and each outgoing message must equal the recorded one. Then the messages that have no recorded
reply are sent again with their original creation time, by which a site recognises them.

* Results are replayed in their recorded order. A thread whose call is not the next one waits for the other threads.
* The number of polls depends on the clock, so repeated results are not recorded. A poll that comes too early for the
  next entry gets no replies, or the previous list of nodes.
* As in Flower, a message's id is its object id. A replayed message keeps its recorded id, so that an app which orders
  its work by id repeats that order.
"""

from __future__ import annotations

import contextlib
import dataclasses
import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

from flwr.app import Message

from fl import errors
from fl.config.fields import field_values
from fl.errors import FLError, JournalError, RunError, StorageError
from fl.flower.apps.grid import AppGrid, GridLayer, Observation, SecureRound, SecureSum
from fl.flower.apps.resume.call_log import Entry
from fl.flower.apps.resume.divergence import Description, DivergenceError, describe, difference, round_of
from fl.flower.apps.resume.recording import Recording
from fl.flower.apps.seed import unaffected
from fl.flower.wire import app_messages
from fl.flower.wire.messages import NODE_UNAVAILABLE, set_id
from fl.journal.app_run import REPLAY
from fl.journal.event_log import Journal

__all__ = ["DivergenceError", "Replay"]

PATIENCE_S = 60.0
"""How much longer than twice its original time a replay may make no progress before that counts as divergence."""
MAX_NODE_REPEATS = 4
"""How often a list of nodes is repeated before the next, at most. A strategy asks several times for one sample."""


@dataclasses.dataclass(slots=True)
class _Unanswered:
    """A replayed message without a recorded reply."""

    message: Message
    created_at: float
    is_due: bool = True
    """Whether to resend it without being asked for its reply: the app has not asked yet, and nothing overtook it."""


class Replay(GridLayer):
    """Records and replays the calls to a Grid. It may be called from several threads.

    Args:
        inner: The next layer.
        journal: The run's journal, in whose directory the calls are stored.
        limit_bytes: Limit of the recording. Beyond it, the run continues but cannot be resumed.
        patience_s: See ``PATIENCE_S``.
    """

    def __init__(self, inner: AppGrid, journal: Journal, *, limit_bytes: int, patience_s: float = PATIENCE_S) -> None:
        super().__init__(inner)
        self._directory, self._patience_s = journal.directory / REPLAY, patience_s
        self._recording = Recording(journal, limit_bytes)
        self._progress = threading.Condition()
        self._failure: FLError | None = None
        self._unanswered: dict[str, _Unanswered] = {}
        self._inner_ids: dict[str, str] = {}
        self._undeliverable: dict[str, Message] = {}
        self._open: set[str] = set()
        self._used_ids: set[str] = set()
        self._started_clean = False
        self._nodes: list[bytes] = []
        # Since the last entry: the calls that returned those nodes, the empty pulls, and the start of the delay.
        self._node_calls = 0
        self._empty_pulls: set[frozenset[str]] = set()
        self._stalled_at: float | None = None
        try:
            self._recording.load()
        except FLError as err:  # raised by the first call, when the caller can record it as the run's end
            self._failure = err

    def check(self) -> None:
        """Raise the error that stopped recording or replay again, because the app may have caught it."""
        if self._failure:
            raise self._failure

    def finish(self) -> None:
        """Check, after the app has returned, that it made all recorded calls.

        Raises:
            DivergenceError: If it did not.
        """
        with self._turn():
            if self._recording.next_call():
                self._diverge("returns")
            self._resend(())

    def get_nodes(self) -> Iterable[Any]:
        """See ``Grid``."""
        with self._turn():
            if remaining := self._recording.remaining:
                if remaining[0].kind == "nodes" and self._node_calls >= remaining[0].header["repeats"]:
                    self._pop_entry()
                else:
                    self._poll("keeps asking for the nodes")
                self._node_calls += 1
                return [app_messages.node_from_bytes(node) for node in self._nodes]
            self._resend(())
        with self._live():
            nodes = list(self.inner.get_nodes())
        with self._turn():
            serialised = [app_messages.node_to_bytes(node) for node in nodes]
            if not self._node_calls or serialised != self._nodes:
                sizes, repeats = [len(node) for node in serialised], min(self._node_calls, MAX_NODE_REPEATS)
                self._append("nodes", serialised, sizes=sizes, repeats=repeats)
                self._nodes = serialised
            self._node_calls += 1
        return nodes

    def site_of(self, node_id: int) -> str:
        """See ``AppGrid``. A recorded site need not be online."""
        if site := self._recording.sites.get(node_id):
            return site
        with self._live():
            return self.inner.site_of(node_id)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """See ``Grid``. There is one id for each message, which is empty if the message was not accepted."""
        if not (messages := list(messages)):
            return []
        app_messages.check_ttls(messages)  # before the recording, so that a replay raises too
        described = describe(messages)
        with self._turn():
            if entry := self._replay_send("push", described):
                return self._assign(messages, self._keep_unanswered(messages, entry))
            ids = self._new_ids(messages)
            self._record_send("push", messages, described, ids=ids)
        accepted = self._push({key: app_messages.unsent_copy(each) for key, each in zip(ids, messages, strict=True)})
        with self._turn():
            if refused := [key for key in ids if key not in accepted]:
                self._append("refused", ids=refused)
            return self._assign(messages, [key if key in accepted else "" for key in ids])

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        ids = list(dict.fromkeys(message_ids))
        asked = frozenset(ids)
        with self._turn():
            if self._recording.remaining:
                return self._replay_pull(asked)
            replies, own_ids = self._prepare_pull(ids)
        with self._live():
            replies += _renamed(self.inner.pull_messages(list(own_ids)), own_ids)
        with self._turn():
            if replies:
                self._record_replies(replies, after_empty=asked in self._empty_pulls)
            else:
                self._empty_pulls.add(asked)
        return replies

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """See ``AppGrid``. After a restart, the timeout begins again."""
        waiting = dict.fromkeys(message_ids)
        while waiting:
            with self._turn():
                self._note_asked(waiting)
                found = self._await(lambda entry: _answers(entry, waiting), "waits for replies")
                if found is None:
                    break
                replies = self._replay_replies(*found)
            if found[0].kind == "timeout":
                return
            for reply in replies:
                del waiting[reply.metadata.reply_to_message_id]
                yield reply
        if waiting:
            yield from self._wait_live(waiting, timeout)

    def peek(self, message_ids: Collection[str], timeout_s: float) -> Iterator[tuple[str, Message]]:
        own_ids = {inner_id: key for key in message_ids if (inner_id := self._inner_ids.get(key))}
        with self._live():
            for inner_id, reply in self.inner.peek(own_ids, timeout_s):
                yield own_ids[inner_id], reply

    def is_replaying(self) -> bool:
        return bool(self._recording.remaining)

    def observe(self, observation: Observation) -> None:
        """See ``AppGrid``. Models are compared like messages. Metrics are not, because they often include timings."""
        if observation.arrays is not None:
            name = {"planned": "initial", "finished": "final"}.get(observation.kind, "aggregated")
            fields = {"name": name, "digest": app_messages.record_digest(observation.arrays)}

            def explain(entry: Entry) -> str:
                return f"its {name} model differs" if entry.header.get("name") == name else ""

            with self._turn():
                if not self._await(_with(**fields), f"computes its {name} model", explain):
                    self._append("model", (), **fields)
        self.inner.observe(observation)

    def secure_directory(self) -> Path | None:
        """See ``AppGrid``."""
        return self._directory if self._directory.is_dir() else None

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """See ``AppGrid``."""
        if not messages:
            return self.inner.secure_round(messages, run)
        described = describe(messages)
        with self._turn():
            if (entry := self._replay_send("secure", described)) is None:
                self._record_send("secure", messages, described)
            elif found := self._await(lambda entry: entry.kind in ("sum", "raised"), "waits for a secure sum"):
                return _replay_sum(*found)
            else:
                messages = list(map(app_messages.resend_copy, messages, entry.header["created_at"]))
        try:
            with self._live():
                summed = self.inner.secure_round(messages, run)
        except RunError as err:  # the app may catch it and continue
            with self._turn():
                self._append("raised", error=err.as_dict())
            raise
        fields = field_values(summed)
        content = fields.pop("content")
        with self._turn():
            self._append("sum", [] if content is None else [app_messages.content_to_bytes(content)], sum=fields)
        return summed

    def load_snapshot(self) -> bytes | None:
        """See ``AppGrid``."""
        with self._turn():
            self._started_clean = not self._open
            if not self._await(_with(kind="start"), "starts a strategy"):
                self._append("start")
            remaining = self._recording.remaining
            return self._pop_entry()[1] if remaining and remaining[0].kind == "snapshot" else None

    def wants_snapshot(self) -> bool:
        """See ``AppGrid``. No message may be in flight at either end of the calls that a snapshot replaces."""
        with self._turn():
            return self._started_clean and not self._open and self._recording.wants_snapshot()

    def save_snapshot(self, state: bytes) -> None:
        """See ``AppGrid``."""
        with self._turn():
            if self.wants_snapshot() and self._recording.compact(state):
                self._note_progress()

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """Hold the lock, and after an error of the recording refuse all further calls."""
        with self._progress:
            self.check()
            self._recording.note_thread()
            try:
                yield
            except (DivergenceError, JournalError, StorageError) as err:
                self._failure = self._failure or err
                self._progress.notify_all()
                raise

    def _live(self) -> contextlib.AbstractContextManager[None]:
        """Keep the next layer from using the app's random numbers, because it will not do so in a replay."""
        return unaffected(restore=not self._recording.is_threaded)

    def _note_progress(self) -> None:
        self._node_calls, self._stalled_at = 0, None
        self._empty_pulls.clear()
        self._progress.notify_all()

    def _append(self, kind: str, payload: Sequence[bytes] = (), **fields: Any) -> None:
        self._recording.append(kind, payload, **fields)
        self._note_progress()

    def _pop_entry(self) -> tuple[Entry, bytes]:
        entry, payload = self._recording.pop_entry()
        if entry.kind == "nodes":
            self._nodes = [bytes(node) for node in _split(entry, payload)]
        self._note_progress()
        return entry, payload

    def _take_call(self) -> tuple[Entry, bytes]:
        """Take the next entry that is not a list of nodes: an app may ask for those at intervals of time."""
        while (taken := self._pop_entry())[0].kind == "nodes":
            pass
        return taken

    def _await(
        self, matches: Callable[[Entry], bool], action: str, explain: Callable[[Entry], str] | None = None
    ) -> tuple[Entry, bytes] | None:
        """Take the entry for a call that blocks, once it is the next one. Return ``None`` if the app has caught up."""
        while (entry := self._recording.next_call()) is not None:
            if matches(entry):
                return self._take_call()
            left_s = self._patience_left_s(self._recording.seconds_before(entry))
            if not self._recording.is_threaded or left_s <= 0:
                self._diverge(action, explain)
            self._progress.wait(left_s)
            self.check()
        return None

    def _poll(self, action: str) -> None:
        """Accept a poll that does not advance the replay. The app may have set its deadline at any earlier time."""
        if self._patience_left_s(self._recording.remaining[0].header["elapsed_s"]) <= 0:
            self._diverge(action)

    def _patience_left_s(self, original_s: float) -> float:
        self._stalled_at = self._stalled_at or time.monotonic()
        return self._stalled_at + 2 * original_s + self._patience_s - time.monotonic()

    def _diverge(self, action: str, explain: Callable[[Entry], str] | None = None) -> NoReturn:
        entry, recording = self._recording.next_call(), self._recording
        assert entry is not None
        number = entry.header.get("round", recording.round)
        where = f"Grid call {recording.calls + (entry.kind in ('push', 'secure'))}"
        where = where if number is None else f"round {number} ({where})"
        what = (explain and explain(entry)) or f"it {action}, but before the restart it {_EARLIER[entry.kind]}"
        raise DivergenceError(f"the resumed app diverged from its recording in {where}: {what}")

    def _replay_send(self, kind: str, described: list[Description]) -> Entry | None:
        def explain(entry: Entry) -> str:
            return difference(entry.header["messages"], described, self._recording.sites) if entry.kind == kind else ""

        found = self._await(_with(kind=kind, messages=described), "sends messages", explain)
        return found[0] if found else None

    def _record_send(self, kind: str, messages: Sequence[Message], described: list[Description], **fields: Any) -> None:
        self._resend(())
        with self._live():
            sites = [(node, self.inner.site_of(node)) for node in dict.fromkeys(each["node"] for each in described)]
        created_at = [message.metadata.created_at for message in messages]
        self._append(kind, messages=described, created_at=created_at, sites=sites, round=round_of(messages), **fields)

    def _new_ids(self, messages: Sequence[Message]) -> list[str]:
        """Return the object ids. No settled id is reused, because the recording has one outcome for each."""
        ids, object_ids = [], app_messages.ObjectIds()
        for message in messages:
            while (key := object_ids.of(message)) in self._used_ids and key not in self._inner_ids:
                message.metadata.created_at += 1e-6  # or else the site would answer from its stored reply
            has_timed_out = key in self._used_ids and key not in self._open
            ids.append(secrets.token_hex(32) if has_timed_out else key)
        self._used_ids.update(ids)
        return ids

    def _assign(self, messages: Sequence[Message], ids: list[str]) -> list[str]:
        for message, key in zip(messages, ids, strict=True):
            set_id(message, key)
        self._open.update(filter(None, ids))
        return ids

    def _keep_unanswered(self, messages: Sequence[Message], entry: Entry) -> list[str]:
        """Keep copies of the replayed messages that may have to be resent, and return the ids for the app."""
        ids: list[str] = entry.header["ids"]
        settled = self._recording.settled
        answering_nodes = {each.metadata.dst_node_id for key, each in zip(ids, messages, strict=True) if key in settled}
        for earlier in self._unanswered.values():  # a node processes its messages in order
            earlier.is_due &= earlier.message.metadata.dst_node_id not in answering_nodes
        for key, message, created_at in zip(ids, messages, entry.header["created_at"], strict=True):
            if key not in settled:
                self._unanswered[key] = _Unanswered(app_messages.unsent_copy(message, own_records=True), created_at)
        return ["" if key in self._recording.refused else key for key in ids]

    def _note_asked(self, ids: Iterable[str]) -> None:
        """Stragglers that the app has given up on may have been processed, so they are resent only on demand."""
        for key in ids:
            if key in self._unanswered:
                self._unanswered[key].is_due = False

    def _replay_pull(self, asked: frozenset[str]) -> list[Message]:
        self._note_asked(asked)
        entry, is_repeated = self._recording.next_call(), asked in self._empty_pulls
        if entry and entry.kind == "replies" and _answers(entry, asked):
            is_next = entry is self._recording.remaining[0] and not entry.header["after_empty"]
            if is_next or is_repeated:
                return self._replay_replies(*self._take_call())
        self._poll("keeps waiting for replies")
        self._empty_pulls.add(asked)
        return []

    def _replay_replies(self, entry: Entry, payload: bytes) -> list[Message]:
        self._open.difference_update(entry.header["ids"])
        return [app_messages.from_bytes(part) for part in _split(entry, payload)]

    def _record_replies(self, replies: Sequence[Message], *, after_empty: bool = False) -> None:
        ids = [reply.metadata.reply_to_message_id for reply in replies]
        serialised = [app_messages.to_pieces(reply) for reply in replies] if self._recording.is_enabled else []
        self._append(
            "replies",
            [piece for pieces in serialised for piece in pieces],
            ids=ids,
            sizes=[sum(map(len, pieces)) for pieces in serialised],
            succeeded=not all(reply.has_error() for reply in replies),
            after_empty=after_empty,
        )
        self._open.difference_update(ids)
        for key in ids:
            self._inner_ids.pop(key, None)

    def _wait_live(self, waiting: dict[str, None], timeout: float | None) -> Iterator[Message]:
        with self._turn():
            failed, own_ids = self._prepare_pull(waiting)
        arriving = _renamed(self.inner.wait(list(own_ids), timeout), own_ids)
        while waiting:
            with self._live():
                reply = failed.pop() if failed else next(arriving, None)
            with self._turn():
                if reply is None:
                    self._append("timeout", ids=list(waiting), sizes=[])
                    self._open.difference_update(waiting)
                    return
                self._record_replies([reply])
            del waiting[reply.metadata.reply_to_message_id]
            yield reply

    def _prepare_pull(self, ids: Collection[str]) -> tuple[list[Message], dict[str, str]]:
        """Return the error replies for messages that could not be resent, and the app's other ids by the inner ones."""
        self._resend(ids)
        own_ids = {self._inner_ids.get(key, key): key for key in ids if key not in self._undeliverable}
        return [self._undeliverable.pop(key) for key in ids if key in self._undeliverable], own_ids

    def _resend(self, asked: Collection[str]) -> None:
        due = {
            key: app_messages.resend_copy(each.message, each.created_at)
            for key, each in self._unanswered.items()
            if each.is_due or key in asked
        }
        accepted = self._push(due) if due else set()
        for key, message in due.items():
            del self._unanswered[key]
            if key not in accepted:
                self._undeliverable[key] = app_messages.error_for(message, key, NODE_UNAVAILABLE, "the node is gone")

    def _push(self, messages: dict[str, Message]) -> set[str]:
        """Send messages by the app's ids, and return the ids of those that were accepted."""
        with self._live():
            inner_ids = list(self.inner.push_messages(list(messages.values())))
        accepted = {key: inner_id for key, inner_id in zip(messages, inner_ids, strict=True) if inner_id}
        with self._progress:
            self._inner_ids.update(accepted)
        return set(accepted)


_EARLIER = {
    "push": "sent messages",
    "secure": "started a secure round",
    "sum": "received a secure sum",
    "raised": "waited for a secure sum",
    "replies": "received a reply",
    "timeout": "waited for replies",
    "model": "computed a model",
    "start": "started a strategy",
    "snapshot": "started a strategy",
}


def _with(**fields: Any) -> Callable[[Entry], bool]:
    return lambda entry: all(entry.header.get(name) == value for name, value in fields.items())


def _answers(entry: Entry, ids: Collection[str]) -> bool:
    return entry.kind in ("replies", "timeout") and all(key in ids for key in entry.header["ids"])


def _split(entry: Entry, payload: bytes) -> Iterator[memoryview]:
    view = memoryview(payload)
    for size in entry.header["sizes"]:
        yield view[:size]
        view = view[size:]


def _renamed(replies: Iterable[Message], own_ids: dict[str, str]) -> Iterator[Message]:
    for reply in replies:
        app_messages.set_reply_to(reply, own_ids[reply.metadata.reply_to_message_id])
        yield reply


def _replay_sum(entry: Entry, payload: bytes) -> SecureSum:
    if entry.kind == "raised":
        error = entry.header["error"]
        kind = getattr(errors, error["class"], RunError)
        raise kind(error["error"], hint=error["hint"], code=error.get("code"), key=error.get("key"))
    fields = entry.header["sum"]
    fields |= {name: tuple(value) for name, value in fields.items() if isinstance(value, list)}
    return SecureSum(content=app_messages.content_from_bytes(payload) if payload else None, **fields)
