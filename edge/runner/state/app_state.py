"""Keeps a resumable Flower app's ``context.state`` across restarts, and answers a repeated request without the app.

The inbox keeps a context only per Flower run id, and only until the site stops. For a run whose study has a
``state_id``, the runner passes the stored state to each task instead, and commits the new state with the reply before
the reply is logged and sent.
After a crash, a request has therefore either no effect, or a reply that can be sent again.

Secure aggregation is different. Its session stays in the inbox's context, and its replies (masked vectors and
shares) are never stored, because the server redoes an interrupted round with fresh keys. The app then starts again
from the state that it had before that round. So it does for a repeated request that it had answered with an error,
because the cause may have been fixed before the run was resumed.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path

from edge.request import SiteRequest
from edge.runner.state import reply_file
from edge.runner.state.app_state_store import REPLY, REPLY_SHARE, RETAINED_S, STATE, Content, Head, Store
from edge.runner.task import clientapp
from fl.errors import RefusedError
from fl.flower import node
from fl.flower.wire import messages, node_state
from fl.flower.wire.task import Task
from fl.link import link_pb2 as link
from fl.protocol.release import Release
from fl.protocol.study import DEFAULT_DATASET

SESSION_KEYS = frozenset({"session", "asked", "answer"})
"""The keys of a secure aggregation session in ``context.state``; see ``fl.worker.secagg``."""
HEAD_BYTES = 8192
"""More than the size of a run's ``head.json``."""
NEW_RUN = "start a new run"


class AppState:
    """The stored state of one run, for one admitted request.

    Args:
        store: The site's store.
        request: The request.
        dataset: The dataset that admission resolved.
        task: The claimed task.
        configs: The message's objects that hold its ``ConfigRecord``s.

    Raises:
        RefusedError: If the stored state is damaged, or was computed from another dataset or run config.
    """

    def __init__(
        self, store: Store, request: SiteRequest, dataset: str, task: Task, configs: Mapping[str, bytes]
    ) -> None:
        study = request.study
        self._store = store
        # The centre chooses the state id, so the id alone must not reach another app's, project's or dataset's state.
        self._key = _digest([study.state_id, request.app_digest, study.project, study.dataset])
        binding = _digest([dataset or DEFAULT_DATASET, dict(request.run_config)])
        self._stored = store.head(self._key)
        if self._stored and self._stored.binding != binding:
            raise RefusedError("the run's dataset at this site or its run config has changed", hint=NEW_RUN)
        self._request, self._created_s = node_state.request_of(task, configs)
        self._head = self._stored or Head(binding=binding, folder=str(task.run_id), origin=self._request)
        stage = messages.config_record(task.message_id, configs, node.STAGE_RECORD)
        self._is_secure = stage is not None
        self._step, self._attempt = "", 0
        if stage and stage.get("stage") == "mask" and isinstance(attempt := stage.get("attempt"), int):
            self._step, self._attempt = str(stage.get(node.STEP, ""))[:200], attempt
        elif not self._is_secure:
            self._step, self._attempt = self._request, self._head.attempt + 1
        # A late message of an earlier attempt must not roll the state back.
        self._is_redo = bool(self._step) and self._step == self._head.step and self._attempt > self._head.attempt

    @property
    def folder(self) -> str:
        """The name of the app's working directory, which stays the same when the run is resumed."""
        return self._head.folder

    @property
    def stated(self) -> link.AppState:
        """What a reply tells the centre about the stored state; see ``fl.flower.apps.client_state``."""
        return link.AppState(origin=self._head.origin, is_empty=not self._head.state)

    def stored_reply(self) -> clientapp.StoredReply | None:
        """Return the reply if the request was answered before; ``None`` if the app must run.

        Raises:
            RefusedError: If the reply is gone, and running the app again would apply the request to its state twice.
        """
        if self._is_secure:
            return None
        is_listed = any(request == self._request for request, _, _ in self._head.replies)
        if is_listed and (stored := reply_file.read(self._directory / (REPLY + self._request))):
            return stored
        if self._head.state and (is_listed or self._created_s <= self._head.forgotten_s):
            raise RefusedError(
                "the site no longer has its reply to this request, and context.state has changed since", hint=NEW_RUN
            )
        return None

    def restore(self, context: bytes) -> bytes:
        """Return the inbox's context with the stored state.

        Raises:
            RefusedError: If the state has expired or is damaged.
        """
        digest, state = self._head.previous if self._is_redo else self._head.state, b""
        if digest:
            try:
                state = (self._directory / (STATE + digest)).read_bytes()
            except FileNotFoundError:
                raise RefusedError(
                    "the site has deleted the run's context.state, which it keeps for at most "
                    f"{RETAINED_S // 86400} days after the last request",
                    hint=NEW_RUN,
                ) from None
            except OSError as err:
                raise RefusedError(f"the site cannot read the run's context.state: {err.strerror}") from err
            if hashlib.sha256(state).hexdigest() != digest:
                raise RefusedError("the run's context.state is damaged on the site's disk", hint=NEW_RUN)
        return node_state.with_state(context, state, keep=_is_transient)

    def commit(self, answered: Path, release: Release | None) -> None:
        """Store the state and the reply in the app's output file, durably and atomically.

        Raises:
            StorageError: If the disk is full or the owner's limit is reached; nothing has changed then.
            ValueError: If the output file is invalid.
        """
        reply, before = clientapp.read_reply(answered), self._head
        state = node_state.state_of(reply.context or b"", without=_is_transient)
        digest = hashlib.sha256(state).hexdigest() if state else ""
        files: dict[str, Content] = {}
        if digest and not (self._directory / (STATE + digest)).exists():
            files[STATE + digest] = Content(len(state), [state])
        head, is_final = dataclasses.replace(before, state=digest), not (self._is_secure or reply.failure)
        if self._step and (self._is_redo or digest != before.state):
            if is_final:
                head = dataclasses.replace(head, step="", attempt=0, previous="")
            else:
                previous = before.previous if self._is_redo else before.state
                head = dataclasses.replace(head, step=self._step, attempt=self._attempt, previous=previous)
        if is_final:
            content = reply_file.encode(answered, reply, release)
            # The link takes over an attachment. A reply that cannot fit is only listed, like one that was evicted.
            if reply.file or content.size_bytes + len(state) + HEAD_BYTES > self._store.limit_bytes:
                content = Content(0, [])
            files[REPLY + self._request] = content
            limit_bytes = REPLY_SHARE * self._store.limit_bytes
            head = head.with_reply(self._request, self._created_s, content.size_bytes, limit_bytes)
        if files or head != self._stored:
            self._store.commit(self._key, head, files)
        self._head = head

    @property
    def _directory(self) -> Path:
        return self._store.directory / self._key


def without_stored_state(context: bytes) -> bytes:
    """Return a context with only the records that ``AppState`` does not store."""
    return node_state.with_state(context, b"", keep=_is_transient)


def _is_transient(name: str, keys: Collection[str]) -> bool:
    """Whether a record is one that fedfleet's mods keep in ``context.state``, and that must not outlive the run."""
    return name in (node.RELEASE, node.STORED_TRAINING) or (name == node.RECORD and SESSION_KEYS.issuperset(keys))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]
