"""``DirectGrid`` over a real Unix socket, against a scripted gateway and sites that answer when a test says so."""

import contextlib
import hashlib
import json
import queue
import socket
import struct
import threading
import time
import types

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, RecordDict
from flwr.server.superlink.linkstate import utils as flower
from flwr.supercore.run import Run

from fl.errors import RunError
from fl.flower import serverapp_process
from fl.flower.grid import connection, nodes
from fl.flower.grid.direct_grid import MAX_SENDS, DirectGrid
from fl.flower.grid.gateway_client import SOCKET_ENV_VAR, GatewayClient
from fl.flower.wire import messages as wire
from fl.flower.wire import objects
from fl.link import envelope as envelopes
from fl.link import link_pb2 as link
from fl.system.machine.portable import socket_name
from tests.support.answering_gateway import Peers

RUN, WAIT_S, MAX_BYTES = 7, 20.0, 4 << 20
NODE, OTHER_NODE = 11, 12


class SuperLink:
    """What is used of Flower's Grid."""

    run = Run.create_empty(RUN)

    def __init__(self):
        self.online, self.node_queries = [NODE, OTHER_NODE], 0

    def get_nodes(self):
        self.node_queries += 1
        return [types.SimpleNamespace(node_id=node, name=f"site-{node}") for node in self.online]

    def pull_messages(self, ids):
        assert not ids
        return []


class Gateway:
    """Answers the ``files`` query, and hands the frames of the run's connection to the test."""

    def __init__(self, root):
        self.path, self.directory = root / "gateway.sock", root / str(RUN)
        self.nodes = [NODE, OTHER_NODE]
        self.frames, self.client, self._listener = queue.Queue(), None, socket.socket(socket.AF_UNIX)
        with socket_name(self.path) as name:
            self._listener.bind(name)
        self._listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client):
        with contextlib.suppress(OSError), client, client.makefile("rb") as stream:
            line = json.loads(stream.readline())
            if line != {"direct": RUN}:
                files = {"directory": str(self.path.parent), "usable": self.nodes, "most_bytes": MAX_BYTES}
                client.sendall(json.dumps({"files": files, "approvals": {}}).encode() + b"\n")
                return
            self.client = client
            while prefix := stream.read(4):
                self.frames.put(link.GridFrame.FromString(stream.read(struct.unpack(">I", prefix)[0])))

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def next(self, field):
        """Skip to the next frame that has this field, and return the field."""
        while not (value := getattr(self.frames.get(timeout=WAIT_S), field)):
            pass
        return value

    def send(self, **fields):
        data = link.GatewayFrame(**fields).SerializeToString()
        self.client.sendall(struct.pack(">I", len(data)) + data)

    def open(self, envelope):
        """Inflate a message with Flower's own code."""
        contents = dict(envelopes.unpack(envelope, self.directory / envelope.object_file.digest))
        return wire.assemble_message(objects.parse_head(envelope.head).metadata.message_id, contents)

    def reply(self, envelope, content=None, *, change=lambda reply, contents: None, ttl=None):
        """Answer a message, by default with its own content. ``change`` may edit the reply's head and objects."""
        sent = self.open(envelope)
        reply = Message(sent.content if content is None else content, reply_to=sent, ttl=ttl)
        contents = {key: each.deflate() for key, each in wire.split_message(reply).objects.items()}
        change(reply, contents)
        self.directory.mkdir(exist_ok=True)
        path_of = lambda digest: self.directory / f"{sent.metadata.message_id}.{digest}"  # noqa: E731
        packed, _ = envelopes.pack(objects.head_of(reply), contents.items(), path_of)
        self.send(replies=[packed])
        assert self.next("received") == [sent.metadata.message_id]

    def files(self):
        return sorted(path.name for path in self.directory.glob("*"))


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    monkeypatch.setattr(connection, "RECONNECT_S", 0.01)
    with wire.identity(RUN, 1), contextlib.closing(Gateway(tmp_path)) as made:
        yield made


@pytest.fixture
def superlink():
    return SuperLink()


@pytest.fixture
def grid(gateway, superlink):
    with contextlib.closing(DirectGrid(superlink, GatewayClient(gateway.path))) as made:
        assert gateway.next("is_synced")
        yield made


def message(node, value=1, ttl=None, **records):
    return Message(RecordDict({"config": ConfigRecord({"value": value}), **records}), node, "train", ttl=ttl)


def model(seed=0, size=100_000):
    return ArrayRecord([np.random.default_rng(seed).random(size), np.zeros(3), np.zeros(3)])


def submit(grid, gateway, *messages, **options):
    ids = grid.push_messages(messages, **options)
    return ids, [gateway.next("messages")[0] for _ in messages]


def test_each_message_is_sent_once_and_each_reply_is_returned_once(grid, gateway):
    sent = [message(NODE, 1), message(OTHER_NODE, 2), message(99)]
    ids = grid.push_messages(sent)
    assert ids == [sent[0].object_id, sent[1].object_id, ""]
    assert grid.push_messages(sent[:1]) == ids[:1]
    submitted = [gateway.next("messages")[0] for _ in range(2)]
    assert grid.pull_messages(ids[:1]) == []
    assert gateway.frames.empty()
    for envelope in submitted:
        gateway.reply(envelope)
    replies = {
        reply.metadata.reply_to_message_id: reply.content["config"]["value"] for reply in grid.pull_messages(ids[:2])
    }
    assert replies == {ids[0]: 1, ids[1]: 2}
    again = [(reply.error.code, reply.error.reason) for reply in grid.pull_messages([ids[0], "unknown"])]
    assert again == [(wire.UNAVAILABLE, flower.MESSAGE_UNAVAILABLE_ERROR_REASON)] * 2


def test_messages_that_superlink_would_refuse_are_refused(grid):
    expired, foreign, answer = message(NODE, ttl=1.0), message(NODE), message(NODE)
    expired.metadata.created_at -= 2.0
    vars(foreign.metadata)["_run_id"] = RUN + 1
    vars(answer.metadata)["_reply_to_message_id"] = "a" * 64
    assert grid.push_messages([expired, foreign, answer]) == ["", "", ""]
    expired.metadata.ttl = 0
    with pytest.raises(ValueError, match="Invalid message"):
        grid.push_messages([expired])


def test_a_model_for_many_sites_is_written_once_and_files_are_deleted_after_use(grid, gateway):
    ids, sent = submit(grid, gateway, message(NODE, 1, arrays=model()), message(OTHER_NODE, 2, arrays=model()))
    (shared,) = gateway.files()
    assert [envelope.object_file.digest for envelope in sent] == [shared] * 2
    assert hashlib.sha256((gateway.directory / shared).read_bytes()).hexdigest() == shared
    gateway.reply(sent[0])
    (reply,) = grid.wait(ids[:1], WAIT_S)
    assert reply.content["arrays"].object_id == model().object_id
    _, (later,) = submit(grid, gateway, message(NODE, arrays=model(1)))
    assert gateway.files() == sorted([shared, later.object_file.digest])
    grid.cancel(ids[1:])
    assert gateway.next("cancelled") == ids[1:]
    submit(grid, gateway, message(NODE, arrays=model(2)))
    assert shared not in gateway.files()
    grid.close()
    assert gateway.files() == []


@pytest.mark.parametrize(
    "records",
    [
        {"a": 60_000, "b": 60_000},
        {"secret": 70_000},
        dict.fromkeys(range(600), 1),
    ],
)
def test_an_envelope_is_small_and_its_file_has_nothing_that_is_meant_for_another_site(grid, gateway, records):
    def content(letter):
        return {str(name): ConfigRecord({str(name): letter * size}) for name, size in records.items()}

    sent = [message(NODE, arrays=model(size=9000), **content("x")), message(OTHER_NODE, **content("y"))]
    _, submitted = submit(grid, gateway, *sent)
    for original, envelope in zip(sent, submitted, strict=True):
        assert sum(len(key) + len(data) for key, data in envelope.objects.items()) <= envelopes.INLINE_OBJECT_BYTES
        carried = dict(envelopes.unpack(envelope, gateway.directory / envelope.object_file.digest))
        assert carried.keys() == wire.split_message(original).objects.keys()


def test_a_prefetched_model_is_the_object_file_of_the_later_message(grid, gateway):
    assert grid.prefetch_file({NODE: model(), OTHER_NODE: model(1)}) is None
    reference = grid.prefetch_file({NODE: model(), OTHER_NODE: model()})
    _, (first,) = submit(grid, gateway, message(NODE), prefetch=reference)
    _, (second,) = submit(grid, gateway, message(NODE, arrays=model()))
    assert first.prefetch == second.object_file == reference


def test_unanswered_messages_are_submitted_again_while_the_app_makes_no_call(grid, gateway):
    ids, sent = submit(grid, gateway, message(NODE), message(OTHER_NODE))
    gateway.reply(sent[0])
    gateway.client.shutdown(socket.SHUT_RDWR)
    assert list(gateway.next("messages")) == sent[1:]
    assert gateway.next("is_synced")
    gateway.reply(sent[0])  # its acknowledgement was lost
    gateway.reply(sent[1])
    assert [reply.has_error() for reply in grid.wait(ids, WAIT_S)] == [False, False]


def test_an_expired_message_is_cancelled_and_an_expired_reply_is_an_error(grid, gateway):
    ids, sent = submit(grid, gateway, message(NODE, ttl=3600.0), message(OTHER_NODE))
    gateway.reply(sent[1], ttl=1.0)
    now = time.time()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", lambda: now + 3601)
        errors = {reply.metadata.reply_to_message_id: reply.error for reply in grid.wait(ids, WAIT_S)}
    assert [(errors[key].code, errors[key].reason) for key in ids] == [
        (wire.UNAVAILABLE, flower.MESSAGE_UNAVAILABLE_ERROR_REASON),
        (wire.REPLY_UNAVAILABLE, flower.REPLY_MESSAGE_UNAVAILABLE_ERROR_REASON),
    ]
    assert gateway.next("cancelled") == ids[:1]


def test_nodes_are_cached_until_they_change_and_one_that_the_gateway_never_knew_is_offline(
    grid, gateway, superlink, monkeypatch
):
    monkeypatch.setattr(nodes, "MAX_AGE_S", 1e6)
    monkeypatch.setattr(nodes, "SETTLE_S", 0.0)
    _, (envelope,) = submit(grid, gateway, message(NODE))
    assert grid.get_node_ids() == grid.get_node_ids() == [NODE, OTHER_NODE]
    assert superlink.node_queries == 1
    superlink.online, gateway.nodes = [OTHER_NODE, 14, 15], [15]  # as after the gateway's restart
    gateway.send(nodes_changed=True)
    gateway.reply(envelope)
    assert grid.get_node_ids() == [OTHER_NODE, 15]
    assert [bool(key) for key in grid.push_messages(map(message, (NODE, 14, 15)))] == [True, False, True]


def test_a_node_whose_link_is_reconnecting_is_awaited(grid, gateway, superlink, monkeypatch):
    monkeypatch.setattr(nodes, "SETTLE_S", WAIT_S)
    superlink.online.append(14)
    threading.Timer(0.2, gateway.nodes.append, [14]).start()
    assert grid.get_node_ids() == [NODE, OTHER_NODE, 14]


def test_no_node_is_online_until_the_gateway_has_answered(superlink, tmp_path, monkeypatch):
    monkeypatch.setattr(nodes, "SETTLE_S", 0.0)
    with wire.identity(RUN, 1), contextlib.closing(DirectGrid(superlink, GatewayClient(tmp_path / "none"))) as grid:
        assert (grid.get_node_ids(), grid.push_messages([message(NODE)])) == ([], [""])
    with pytest.raises(RunError, match="not started by a fedfleet centre"):
        DirectGrid(superlink, GatewayClient(None))


def test_a_lost_message_is_resent_a_limited_number_of_times_under_its_first_id(grid, gateway):
    ids, replies = grid.push_messages([message(NODE, 0)], resend=lambda key, error: message(NODE, error.reason)), []
    for attempt in range(MAX_SENDS):
        assert not replies
        current = gateway.open(gateway.next("messages")[0]).metadata.message_id
        gateway.send(undeliverable=[link.Undeliverable(message_id=current, code=wire.UNAVAILABLE, reason=str(attempt))])
        assert gateway.next("received") == [current]
        replies = grid.pull_messages(ids)
    assert [(reply.metadata.reply_to_message_id, reply.error.reason) for reply in replies] == [(ids[0], "2")]


def test_a_site_that_superlink_has_lost_is_reported_while_the_gateway_is_down(grid, gateway, superlink, monkeypatch):
    monkeypatch.setattr("fl.flower.grid.direct_grid.POLL_S", 0.01)
    ids, _ = submit(grid, gateway, message(NODE))
    gateway.path.unlink()
    gateway.client.shutdown(socket.SHUT_RDWR)
    superlink.online.remove(NODE)
    (reply,) = grid.wait(ids, WAIT_S)
    assert (reply.error.code, reply.error.reason) == (wire.NODE_UNAVAILABLE, flower.NODE_UNAVAILABLE_ERROR_REASON)


def stored(contents, kind, body, children=()):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    content = f"{kind} {','.join(children)} {len(body)}\0".encode() + body
    contents[key := hashlib.sha256(content).hexdigest()] = content
    return key


def with_record(build):
    """Return a change that replaces a reply's content with one record, and gives all objects valid ids."""

    def change(reply, contents):
        contents.clear()
        record = build(contents)
        records = stored(contents, "RecordDict", {"record": record}, [record])
        wire.set_id(reply, stored(contents, "Message", b"", [records]))

    return change


def arrays(contents, *, names=1, chunks=1, shape=(1,)):
    chunk = stored(contents, "ArrayChunk", b"patient" * 1000)
    array = stored(
        contents, "Array", {"dtype": "", "shape": shape, "stype": "", "arraychunk_ids": [0] * chunks}, [chunk]
    )
    return stored(contents, "ArrayRecord", {str(name): array for name in range(names)}, [array])


def cycle(reply, contents):
    key = reply.metadata.message_id
    contents[key] = f"Message {key} 0\0".encode()


def nested(contents):
    key = stored(contents, "ConfigRecord", b"")
    for _ in range(1100):
        key = stored(contents, "RecordDict", {"patient": key}, [key])
    return key


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda reply, contents: contents.pop(reply.content.object_id), "incomplete or malformed"),
        (lambda reply, contents: contents.update({reply.content.object_id: b"patient"}), "does not match its id"),
        (cycle, "does not match its id"),
        (with_record(nested), "incomplete or malformed"),
        (with_record(lambda contents: stored(contents, "ConfigRecord", b"patient")), "incomplete or malformed"),
        (with_record(lambda contents: stored(contents, "ArrayRecord", b"[" * 50_000)), "incomplete or malformed"),
        (with_record(lambda contents: arrays(contents, shape=["patient"])), "invalid type or shape"),
        (with_record(lambda contents: arrays(contents, chunks=1000)), "exceed 4 MiB"),
        (with_record(lambda contents: arrays(contents, names=1000)), "exceed 4 MiB"),
    ],
)
def test_invalid_objects_become_an_error_reply_that_quotes_nothing(grid, gateway, change, reason):
    ids, (envelope,) = submit(grid, gateway, message(NODE))
    gateway.reply(envelope, change=change)
    (reply,) = grid.wait(ids, WAIT_S)
    assert (reply.error.code, reply.metadata.reply_to_message_id) == (wire.CRASHED, ids[0])
    assert reason in reply.error.reason
    assert "patient" not in reply.error.reason
    assert gateway.files() == []


@pytest.mark.parametrize(("damage", "code"), [("truncate", wire.CRASHED), ("delete", wire.UNAVAILABLE)])
def test_a_damaged_object_file_becomes_an_error_reply(grid, gateway, damage, code):
    ids, (envelope,) = submit(grid, gateway, message(NODE))
    gateway.reply(envelope, RecordDict({"arrays": model()}))
    (path,) = gateway.directory.iterdir()
    path.write_bytes(path.read_bytes()[:-1]) if damage == "truncate" else path.unlink()
    assert [reply.error.code for reply in grid.wait(ids, WAIT_S)] == [code]


def test_a_reply_has_the_metadata_of_its_validated_head(grid, gateway):
    def change(reply, contents):
        vars(reply.metadata)["_src_node_id"] = NODE  # its objects name node 1

    ids, (envelope,) = submit(grid, gateway, message(NODE))
    gateway.reply(envelope, RecordDict({"empty": ArrayRecord({"a": Array("int8", (0,), "raw", b"")})}), change=change)
    (reply,) = grid.wait(ids, WAIT_S)
    assert (reply.metadata.src_node_id, reply.content["empty"]["a"].data) == (NODE, b"")


def test_an_app_without_a_journal_fails_if_every_site_failed(tmp_path, monkeypatch):
    def app(grid, context, reference):
        grid.send_and_receive([message(NODE)])
        return context

    def fail(sent):
        with wire.identity(1, NODE):
            return Message(Error(wire.RAISED, "no\ndata"), reply_to=sent)

    with Peers(tmp_path, {NODE: "lyon"}, lambda sent: Message(sent.content, reply_to=sent)) as peers:
        monkeypatch.setenv(SOCKET_ENV_VAR, str(peers.path))
        monkeypatch.setenv(serverapp_process.RUN_FOLDERS_ENV_VAR, str(peers.directory.parent))
        monkeypatch.chdir(tmp_path)
        peers.run = Run.create_empty(1)
        context = Context(1, 1, {}, RecordDict(), {})
        assert serverapp_process._run(app, peers, context, "app:app") is context
        peers.answer = fail
        with pytest.raises(RunError, match="every site failed; lyon: no data"):
            serverapp_process._run(app, peers, context, "app:app")


def test_peeking_leaves_a_reply_for_the_app(grid, gateway):
    content = RecordDict({"arrays": ArrayRecord([np.ones(200_000)])})
    ids = grid.push_messages([Message(content, node, "train") for node in (NODE, OTHER_NODE)])
    for envelope in [gateway.next("messages")[0] for _ in ids]:
        gateway.reply(envelope)
    peeked = dict(grid.peek(ids, WAIT_S))
    assert list(peeked) == ids
    replies = [*peeked.values(), *grid.pull_messages(ids)]
    assert [reply.content["arrays"]["0"].numpy().sum() for reply in replies] == [200_000] * 4
