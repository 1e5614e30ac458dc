"""Implements the round engine's transport (``fl.protocol.port``) on a Flower Grid. Used by ``server_app``.

A site's id is its node's registered name, or ``node-<number>`` without one. ``DirectGrid`` waits for the replies, and
reports lost messages, which are then sent again; the site returns the same result.

Models, updates and masked vectors are files in the run's directory at the gateway (``fl.flower.grid.files``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from flwr.app import Error, Message, RecordDict
from flwr.serverapp import Grid

from fl.aggregation.waiting.approvals import PROBE
from fl.aggregation.waiting.deadlines import Deadline
from fl.arrays import ArrayFile
from fl.causes import Cause
from fl.config import SITE_NAME
from fl.flower import records
from fl.flower.grid import capacity, sent_base
from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.grid.files import UPDATE, VECTOR, ServerBlobStore, read_update
from fl.flower.grid.model_names import ModelNames
from fl.flower.grid.replies import Reply as GridReply
from fl.flower.wire import deadlines
from fl.flower.wire.messages import FAILURES, file_named, reason_of, with_file
from fl.flower.wire.objects import ReplyLostError
from fl.journal.checkpoint import DIFFERENCE
from fl.link import link_pb2 as link
from fl.link.envelope import INLINE_FILE_BYTES
from fl.protocol import revocation
from fl.protocol.activity import State
from fl.protocol.hours import Spans, next_s
from fl.protocol.operations import as_sent, asks_for_update
from fl.protocol.port import Failure, Phase, Reply, Request
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.secagg.vector_file import VectorFile
from fl.system.text import one_line
from fl.tasks.registry.comparison import with_overrides

MESSAGE_TYPE: Mapping[Phase, str] = {
    "initialise": "query",
    "train": "train",
    "evaluate": "evaluate",
    "secagg": "train",
    "measure": "query",
}

LOST = ("message_lost", "reply_lost")
"""Failure codes for a message or reply that was lost through no fault of the site."""


@dataclasses.dataclass(frozen=True, slots=True)
class _SentRequest:
    """A request, with everything needed to resend it."""

    request: Request
    model: Path | None
    payloads: Mapping[str, bytes]


@dataclasses.dataclass(slots=True)
class _Outstanding:
    """A message whose reply has not been read."""

    site: str
    sent: _SentRequest
    model_digest: str
    """The attached model; empty if there is none."""
    superseded_at: float = math.inf
    """When its site was sent the run's next request, on the monotonic clock."""

    @property
    def request(self) -> Request:
        return self.sent.request


def _is_awaited(request: Request) -> bool:
    """Return whether a request is part of a round or a query, unlike a probe or a request to erase keys."""
    return request.stage != "forget" and request != PROBE


class GridSites:
    """The sites behind a Grid.

    Args:
        grid: The ServerApp's Grid.
        task: The ``[task]`` table, sent with each request.
        training: The ``[training]`` table, sent with each request.
        rounding: Returns how a site should round its update for a request.
        item_bytes: Returns the bytes per parameter of the update that a request asks for.
        digest_of: Returns the SHA-256 of a model file, or an empty string if it must be computed.
        blake3_of: Likewise returns the BLAKE3 of the file with a SHA-256.
        deadline_of: Returns when the reply to a request is due; ``None`` for Flower's default TTL.
        state_of: Returns the version of its state that a site must use; ``None`` for a run without site state.
        min_cell: The output control of an analysis, sent with each request.
        num_rounds: The run's number of rounds, sent with each request.
        keep_loaded: The run file's ``run.keep_loaded``, sent with each request.
        await_space: Calls the check of the centre's disk space, and may repeat it while it fails.
        base: The base model that the run sends.
        awaits_room: Whether sites may postpone a task for lack of room, sent with each request.
    """

    outlives_engine = True

    def __init__(
        self,
        grid: Grid,
        task: dict[str, Any],
        training: dict[str, Any],
        *,
        rounding: Callable[[str, Request], Rounding | None] = lambda site, request: None,
        item_bytes: Callable[[Request], int] = lambda request: 4,
        digest_of: Callable[[Path], str] = lambda path: "",
        blake3_of: Callable[[str], str] = lambda digest: "",
        deadline_of: Callable[[Request], Deadline | None] = lambda request: None,
        state_of: Callable[[str, Request], StateRef | None] | None = None,
        min_cell: int | None = None,
        num_rounds: int = 0,
        keep_loaded: bool | None = None,
        await_space: Callable[[Callable[[], None]], None] = lambda check: check(),
        base: sent_base.SentBase | None = None,
        awaits_room: bool = False,
    ) -> None:
        self._awaits_room = awaits_room
        self._state_of, self._min_cell, self._await_space = state_of, min_cell, await_space
        self._rounding = rounding
        self._item_bytes = item_bytes
        self._deadline_of = deadline_of
        self._model_names = ModelNames(digest_of, blake3_of)
        self.grid, self._task, self._training = DirectGrid.of(grid), task, training
        self._num_rounds = num_rounds
        self._base = base
        self._keep_loaded = keep_loaded
        self._owns_grid = self.grid is not grid
        self._table, self._split = task, "hash"
        self._nodes: dict[str, int] = {}
        self._latest: Request | None = None
        self._concurrent: Request | None = None
        self._outstanding: dict[str, _Outstanding] = {}
        self._unreachable: list[tuple[str, Request]] = []
        self._prefetch: Path | None = None
        self._blob_store = ServerBlobStore()

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """See ``fl.protocol.port.Amendable``."""
        self._task = with_overrides(self._table, agreed)

    def use_split(self, method: str) -> None:
        """See ``fl.protocol.port.SplitAware``."""
        self._split = method

    def online(self) -> Sequence[str]:
        """Return the sorted ids of the sites that are online."""
        self._nodes = {site_id(node.name, node.node_id): node.node_id for node in self.grid.get_nodes()}
        return sorted(self._nodes)

    def hours(self) -> Mapping[str, Spans | None]:
        """Return the training windows that the sites last reported."""
        return self.grid.gateway.hours()

    def with_approvals(self) -> Collection[str]:
        """See ``fl.aggregation.waiting.approvals.ReportsApprovals``."""
        return self.grid.gateway.with_approvals()

    def revoked(self) -> Collection[str]:
        """See ``fl.protocol.revocation.ReportsRevocations``."""
        return self.grid.gateway.revoked()

    def allowing(self, sites: Collection[str], now_s: float) -> Collection[str]:
        """Return those of ``sites`` whose reported training window is open."""
        windows = self.grid.gateway.hours()
        return [site for site in sites if next_s(windows.get(site), least_s=0.0, now_s=now_s) <= now_s]

    def prefetch(self, model: ArrayFile) -> None:
        """See ``fl.protocol.port.Prefetches``. A small model is not announced, because it is sent in its envelope."""
        if model.path.stat().st_size > INLINE_FILE_BYTES:
            self._prefetch = model.path

    def ask(
        self,
        sites: Sequence[str],
        request: Request,
        model: ArrayFile | None,
        payloads: Mapping[str, bytes] | None = None,
    ) -> None:
        """Push a message to each site; the model is published once for all of them.

        Raises:
            RunError: If the centre could not accept their updates. Nothing is sent in that case.
        """
        sent = _SentRequest(request, model.path if model else None, payloads or {})
        self._latest = request
        prefetch = self._prefetch
        self._prefetch = None
        if _is_awaited(request):
            self._supersede(set(sites))
        self.online()
        reachable = [site for site in sites if site in self._nodes]
        self._unreachable += [(site, request) for site in sites if site not in self._nodes]
        if not reachable:
            return
        messages = self._messages(reachable, sent, model)
        transfer = self._transfer(request, model)
        announced = self._announce(prefetch) if prefetch else None
        if difference := self._difference(prefetch or sent.model):
            transfer.difference.CopyFrom(difference)
        ids = self.grid.push_messages(messages, prefetch=announced, resend=self._message_to_resend, transfer=transfer)
        for site, message, message_id in zip(reachable, messages, ids, strict=True):
            if message_id:
                self._outstanding[message_id] = _Outstanding(site, sent, file_named(message.metadata.group_id))
            else:
                self._unreachable.append((site, sent.request))

    def _announce(self, model: Path) -> link.FileRef:
        """Publish a model that a later request will name."""
        with ArrayFile(model) as file:
            digest = self._publish(file)
        return link.FileRef(digest=digest, size_bytes=model.stat().st_size)

    def _difference(self, model: Path | None) -> link.Difference | None:
        """Publish the difference from the previous model, if a thin run has one for a model that is published."""
        if model is None or not (path := model.with_name(DIFFERENCE)).exists():
            return None
        if model.stat().st_size <= INLINE_FILE_BYTES:
            return None
        with ArrayFile(model) as file:
            return self._blob_store.offer_difference(self.grid.directory, path, self._model_names.of(file))

    def replies(self, timeout_s: float) -> Iterator[Reply]:
        """Yield the replies that are ready, one at a time, waiting up to ``timeout_s`` for the first."""
        while self._unreachable:
            site, request = self._unreachable.pop()
            failure = Failure(code="site_lost", reason="the site could not be asked: it is not online")
            timeout_s = 0.0
            yield self._explained(Reply(site=site, request=request, failure=failure))
        for received in self.grid.receive(self._outstanding, timeout_s):
            message = self._outstanding[received.reply_to]
            file = received.attachment
            try:
                try:
                    reply = _read(received, file, message.site, message.request)
                except ReplyLostError as err:
                    if self.grid.resend(received):
                        continue
                    failure = Failure(code="reply_lost", reason=str(err)[:256])
                    reply = Reply(site=message.site, request=message.request, failure=failure)
                del self._outstanding[received.reply_to]
                yield self._explained(reply)
                received.confirm()
            finally:
                if file is not None:
                    file.unlink(missing_ok=True)  # the journal may already have moved it

    def _explained(self, reply: Reply) -> Reply:
        if reply.failure and revocation.explains(reply.failure.code, reply.site, self.revoked):
            return dataclasses.replace(
                reply, failure=Failure(code=revocation.CODE, reason=revocation.REASON, cause=Cause.REVOKED)
            )
        return reply

    def states(self, sites: Collection[str]) -> Mapping[str, State]:
        """See ``ReportsActivity``."""
        return {message.site: self.grid.state_of(key) for key, message in self._awaited(sites).items()}

    def withdraw(self, sites: Collection[str], *, superseded_for_s: float | None = None) -> None:
        """See ``ReportsActivity``."""
        latest_at = math.inf if superseded_for_s is None else time.monotonic() - superseded_for_s
        self._cancel([key for key, message in self._awaited(sites).items() if message.superseded_at <= latest_at])

    def keep_open(self, request: Request | None) -> None:
        """See ``OverlapsRequests``."""
        self._concurrent = request

    def _supersede(self, sites: Collection[str]) -> None:
        """Cancel the requests that these sites have not begun, so that a straggler continues with the newest one."""
        earlier = self._awaited(sites)
        for message in earlier.values():
            message.superseded_at = min(message.superseded_at, time.monotonic())
        self._cancel([key for key in earlier if self.grid.state_of(key) in (State.QUEUED, State.BEHIND)])

    def _awaited(self, sites: Collection[str]) -> dict[str, _Outstanding]:
        """Return the messages of these sites' rounds and queries, oldest first."""
        return {
            key: sent for key, sent in self._outstanding.items() if sent.site in sites and _is_awaited(sent.request)
        }

    def _cancel(self, message_ids: Sequence[str]) -> None:
        self.grid.cancel(message_ids)
        for key in message_ids:
            del self._outstanding[key]

    def recycle(self, updates: Sequence[Path]) -> None:
        """See ``ServerBlobStore.recycle``."""
        self._blob_store.recycle(updates)

    def close(self) -> None:
        """Cancel the unanswered messages, and remove the run's files from the gateway."""
        self.grid.cancel(list(self._outstanding))
        self._outstanding.clear()
        self._blob_store.close()
        if self._owns_grid:
            self.grid.close()

    def _messages(self, sites: Sequence[str], sent: _SentRequest, model: ArrayFile | None) -> list[Message]:
        """Build each site's message. Sites with the same content share its records, which are then hashed once."""
        request = sent.request
        deadline = self._deadline_of(sent.request)
        digest = ""
        if self._base:
            self._blob_store.offer_base(self.grid.directory, self._base.path, self._base.description.digest)
        if model is not None:
            digest = self._publish(model)
            self._check_capacity(request, model, sites)
        group_id = with_file(str(request.round), digest)
        ttl = deadlines.ttl_for(deadline.seconds + deadline.longest_s if deadline else 0.0)
        contents: dict[tuple[str, bytes, Rounding | None, StateRef | None], RecordDict] = {}
        messages = []
        for site in sites:
            site_request = as_sent(request, site)
            payload = sent.payloads.get(site, b"")
            rounding = self._rounding(site, request)
            state = self._state_of(site, request) if self._state_of else None
            key = ("" if site_request is request else site, payload, rounding, state)
            if key not in contents:
                contents[key] = records.encode_job(
                    records.RunFileJob(request=site_request, task=self._task, training=self._training),
                    None,
                    payload,
                    files=True,
                    rounding=rounding,
                    split=self._split,
                    min_cell=self._min_cell,
                    num_rounds=self._num_rounds,
                    keep_loaded=self._keep_loaded,
                    awaits_room=self._awaits_room,
                    state=state,
                    sent_base=self._base.description.encode() if self._base else "",
                )
            messages.append(
                Message(contents[key], self._nodes[site], MESSAGE_TYPE[request.phase], ttl=ttl, group_id=group_id)
            )
        return messages

    def _transfer(self, request: Request, model: ArrayFile | None) -> link.Transfer:
        """Describe a request's files, so that a site can refuse a transfer that does not fit or would end too late."""
        transfer = link.Transfer(base=self._base.description.digest if self._base else "")
        if model is None:
            return transfer
        transfer.down_bytes, transfer.up_bytes = self._sizes(request, model)
        deadline = self._deadline_of(request)
        if deadline and deadline.is_final:
            transfer.deadline_s = math.ceil(deadline.seconds)
            transfer.is_flexible = bool(deadline.longest_s)
        return transfer

    def _check_capacity(self, request: Request, model: ArrayFile, sites: Sequence[str]) -> None:
        """Check that the centre can store the updates."""
        _, up_bytes = self._sizes(request, model)
        if up_bytes:
            capacity.check_reply_size(request.round, up_bytes, self.grid.max_file_bytes)
            directory = self.grid.directory.parent
            spare_bytes = self._blob_store.spare_bytes()
            asked = {message.site for message in self._outstanding.values() if message.request == request}
            num_updates = len(asked.union(sites))
            self._await_space(partial(capacity.check_disk, request.round, model, num_updates, directory, spare_bytes))

    def _publish(self, model: ArrayFile) -> str:
        """Offer a model for download, and return the digest by which the sites verify it."""
        digest = self._model_names.of(model)
        in_use = {digest, *(message.model_digest for message in self._outstanding.values())}
        self._blob_store.offer(self.grid.directory, model, in_use, digest)
        return digest

    def _sizes(self, request: Request, model: ArrayFile) -> tuple[int, int]:
        """Return the sizes in bytes of the model file and of the expected update."""
        size = model.path.stat().st_size
        if not asks_for_update(request):
            return size, 0
        return size, size - (4 - self._item_bytes(request)) * model.layout.size

    def _message_to_resend(self, message_id: str, error: Error) -> Message | None:
        """Rebuild a lost message, unless the engine has moved on to another request or the site is offline."""
        message = self._outstanding[message_id]
        sent = message.sent
        if FAILURES.get(error.code) not in LOST or sent.request not in (self._latest, self._concurrent):
            return None
        if message.site not in self.online():
            return None
        with ArrayFile(sent.model) if sent.model else contextlib.nullcontext() as model:
            return self._messages([message.site], sent, model)[0]


def site_id(name: str, node_id: int) -> str:
    """Return a node's site id: its registered name if that is a valid site name, else ``node-<id>``."""
    return name if SITE_NAME.fullmatch(name) else f"node-{node_id}"


def _read(received: GridReply, file: Path | None, site: str, request: Request) -> Reply:
    """Decode a reply. Its arrays are memory-mapped.

    Raises:
        ReplyLostError: If a part of it is missing.
    """
    if received.error:
        return _failed(site, request, received.error)
    try:
        content = received.content()
        if kind := records.reply_fields(content).get(records.FILE):
            if file is None:
                raise ReplyLostError("its file was not received")
            mapped = read_update(file, received.file) if kind == UPDATE else None
            chunks = VectorFile(file, received.file) if kind == VECTOR else None
            return records.decode_reply(site, request, content, update=mapped, vector=chunks)
        return records.decode_reply(site, request, content)
    except (KeyError, TypeError, ValueError) as err:
        return records.malformed(site, request, err)


def _failed(site: str, request: Request, error: Error) -> Reply:
    code = FAILURES.get(error.code, "flower_error")
    reason = reason_of(error)
    shortened = dataclasses.replace(reason, text=one_line(reason.text or code)[:256])
    return Reply(site=site, request=request, failure=Failure.of(code, shortened))
