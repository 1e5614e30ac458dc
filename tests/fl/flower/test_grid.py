"""``GridSites`` with sites on the direct route, on the SuperLink route, and without file support, in one round."""

import contextlib
import json
import re
import socket
import struct
import threading
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import DEFAULT_TTL, Error, Message

from fl.aggregation.deadlines import deadline_for
from fl.arrays import FileArrays, Layout, write_arrays
from fl.flower import files, records
from fl.flower.direct import grid as direct
from fl.flower.direct import routes
from fl.flower.direct.object_files import ObjectFiles, open_objects
from fl.flower.gateway_client import GatewayClient
from fl.flower.grid import GridSites
from fl.flower.strategy_factory import create_aggregator
from fl.flower.wire import messages, objects
from fl.journal.event_log import Journal
from fl.link import link_pb2 as link
from fl.secagg.messages import STAGES
from fl.system._hashes import MIN_BLAKE3_BYTES, algorithm_of
from fl.system.digests import is_intact
from fl.system.portable import socket_name
from fl.workflows.training import Engine
from tests.support.rounds.killed import model_after
from tests.support.rounds.secure_simulator import run_securely, secure_config, secure_simulator, secure_sites
from tests.support.rounds.simulator import SiteSimulator, federation, run_config

RUN = 1


@pytest.fixture(autouse=True)
def no_wait_for_plain_supernodes(monkeypatch):
    monkeypatch.setattr(routes, "SETTLE_S", 0.0)


class Peers:
    """Flower's Grid and the gateway's socket, in front of simulated sites. Node ``n + 10`` is ``site-n``.

    Args:
        protocols: Each site's route: 3 is direct, 2 through SuperLink, and 1 a plain SuperNode without the gateway.
    """

    def __init__(self, directory, simulator, protocols):
        self.run, self.simulator = SimpleNamespace(run_id=RUN), simulator
        self.protocols = dict(enumerate(protocols, start=11))
        self.directory, self.path = directory / "files" / str(RUN), directory / "gateway.sock"
        self.directory.mkdir(parents=True)
        self.seen, self.prefetched, self.losses, self._replies = [], [], {}, {}
        self._listener = socket.socket(socket.AF_UNIX)
        with socket_name(self.path) as name:
            self._listener.bind(name)
        self._listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def get_nodes(self):
        return [SimpleNamespace(name=f"site-{node - 10}", node_id=node) for node in self.protocols]

    def push_messages(self, pushed):
        for message in pushed:
            messages.set_id(message, message.object_id)
            self._replies[message.metadata.message_id] = self._answer(message)
        return [message.metadata.message_id for message in pushed]

    def pull_messages(self, ids):
        return [self._replies.pop(message_id) for message_id in ids]

    def _answer(self, message):
        metadata, name = message.metadata, f"site-{message.metadata.dst_node_id - 10}"
        job, arrays, payload = records.decode_job(message.content)
        self.seen.append((name, job.request, metadata))
        if self.losses.get(name) and job.request.phase == "train":
            self.losses[name] -= 1
            return Message(Error(messages.UNAVAILABLE, "lost"), reply_to=message)
        uses_files = records.accepts_files(message.content)
        assert uses_files == (self.protocols[metadata.dst_node_id] > 1)
        if digest := messages.file_named(metadata.group_id):
            assert is_intact(self.directory / digest, digest)
            arrays = FileArrays(self.directory / digest, digest)
        if job.request.stage:
            self.simulator._payloads[name, job.request.round, job.request.attempt, job.request.stage] = payload
        reply = self.simulator._reply(name, self.simulator.sites[name], job.request, arrays)
        algorithm = algorithm_of(digest)
        upload, digest, kind = self.directory / f"{name}.part", "", ""
        if uses_files:
            with WRITING, files.use_blob_store(files.SiteBlobStore(upload, upload)):
                digest, kind = files.write_attachment(reply, algorithm=algorithm)
        if digest:
            upload.rename(self.directory / f"{metadata.message_id}.{digest}")
        answer = Message(records.encode_reply(reply, kind, brief=uses_files), reply_to=message)
        answer.metadata.group_id = messages.with_file(metadata.group_id, digest)
        return answer

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, connection):
        with connection, connection.makefile("rb") as stream, contextlib.suppress(ConnectionError):
            (topic,) = json.loads(stream.readline())
            if topic != "direct":
                support = {
                    "directory": str(self.directory.parent),
                    "direct": {node: protocol > 2 for node, protocol in self.protocols.items() if protocol > 1},
                    "usable": [node for node, protocol in self.protocols.items() if protocol > 1],
                    "most_bytes": 1 << 40,
                }
                connection.sendall(json.dumps({topic: support if topic == "files" else {}}).encode() + b"\n")
                return
            while prefix := stream.read(4):
                frame = link.GridFrame.FromString(stream.read(*struct.unpack(">I", prefix)))
                replies = [self._answer_envelope(envelope) for envelope in frame.messages]
                landed = list(self._replies) if frame.mail else []
                data = link.GatewayFrame(replies=replies, landed=landed).SerializeToString()
                connection.sendall(struct.pack(">I", len(data)) + data)

    def _answer_envelope(self, envelope):
        metadata = objects.parse_head(envelope.head).metadata
        digest = envelope.object_file.digest
        with open_objects(envelope, self.directory / digest if digest else None, 1 << 30) as read:
            message = objects.with_content(metadata, objects.inflate_content(metadata.message_id, read, 1 << 30))
        if digest := envelope.prefetch.digest:
            self.prefetched.append((digest, (self.directory / digest).stat().st_size == envelope.prefetch.size_bytes))
        reply = self._answer(message)
        messages.set_id(reply, reply.object_id)
        return ObjectFiles().pack(reply, self.directory, {})[0]


WRITING = threading.Lock()
"""The current blob store is global, and sites answer in two threads."""


def train(directory, simulator, protocols, config, credentials=None, losses=()):
    peers = Peers(directory, simulator, protocols)
    peers.losses.update(losses)
    with (
        contextlib.closing(peers),
        messages.identity(RUN, 1),
        contextlib.closing(direct.DirectGrid(peers, GatewayClient(peers.path))) as grid,
        Journal.create(directory / "run", config.to_dict()) as journal,
    ):
        sites = GridSites(grid, config.task, {}, deadline_of=partial(deadline_for, config, journal))
        state = Engine(journal, config, sites, create_aggregator(config.strategy), credentials=credentials).run()
        peers.files_left = sorted(path.name for path in peers.directory.iterdir())
        sites.close()
    return peers, state


def phases(peers, site):
    return [request.stage or request.phase for name, request, _ in peers.seen if name == site and request.round]


@pytest.mark.parametrize("protocols", [(3, 3, 3), (3, 2, 1), (1, 2, 3)], ids=str)
def test_any_mix_of_routes_gives_the_simulated_model_with_two_messages_a_round(tmp_path, protocols):
    config = run_config(2, evaluation={"sites_every": 1})
    run_securely(tmp_path / "simulated", SiteSimulator(federation(3)), config)
    peers, state = train(tmp_path, SiteSimulator(federation(3)), protocols, config)
    assert model_after(tmp_path / "run", 2).tobytes() == model_after(tmp_path / "simulated", 2).tobytes()
    assert [phases(peers, f"site-{number}") for number in (1, 2, 3)] == [["train", "evaluate"] * 2] * 3
    assert peers.files_left == [state.model_digest]
    assert not peers.directory.exists()


@pytest.mark.parametrize("protocol", [3, 2, 1])
@pytest.mark.parametrize(("losses", "failed"), [(2, {}), (3, {"site-2": "message_lost"})])
def test_a_lost_message_is_sent_three_times_at_most(tmp_path, protocol, losses, failed):
    simulator, config = SiteSimulator(federation(3)), run_config(1, round={"quorum": 2})
    peers, state = train(tmp_path, simulator, (3, protocol, 3), config, losses={"site-2": losses})
    assert phases(peers, "site-2") == ["train"] * 3
    assert {site: event.code for site, event in state.rounds[1].failed.items()} == failed
    assert len(state.rounds[1].landed) == 3 - len(failed)


@pytest.mark.parametrize(("count_late", "group"), [(False, "1 within 200000 bytes"), (True, "1 bytes")])
def test_a_deadline_of_several_days_reaches_the_site(tmp_path, count_late, group):
    config = run_config(1, round={"deadline_s": 200_000, "count_late": count_late})
    peers, _ = train(tmp_path, SiteSimulator(federation(2)), (3, 3), config)
    _, _, metadata = peers.seen[-1]
    assert metadata.group_id.startswith(group)
    assert metadata.ttl == 200_000 > DEFAULT_TTL


@pytest.mark.parametrize(("parameters", "is_prefetched"), [(20, False), (70_000, True)])
def test_a_secure_round_has_five_messages_and_announces_a_large_model_in_the_first(tmp_path, parameters, is_prefetched):
    write_arrays(tmp_path / "initial", Layout((("w", (parameters,)),)), [np.zeros(parameters)], durable=False)
    run = {"name": "test", "rounds": 2, "initial_model": str(tmp_path / "initial")}
    credentials, simulator = secure_simulator(tmp_path / "keys", secure_sites(3))
    peers, state = train(tmp_path, simulator, (3, 2, 1), secure_config(run=run), credentials)
    assert [len(entry.closed.survivors) for entry in state.rounds.values() if entry.closed] == [3, 3]
    assert phases(peers, "site-1") == [*STAGES] * 2
    models = [(state.rounds[number].opened[0].model_digest, True) for number in (1, 2)]
    assert peers.prefetched == (models if is_prefetched else [])


def large_run(directory, rounds):
    size = MIN_BLAKE3_BYTES // 4
    write_arrays(directory / "initial", Layout((("weight", (size,)),)), [np.zeros(size)], durable=False)
    return {"name": "test", "rounds": rounds, "initial_model": str(directory / "initial")}


def algorithms(peers, site):
    digests = (messages.file_named(metadata.group_id) for name, _, metadata in peers.seen if name == site)
    return {algorithm_of(digest) for digest in digests if digest}


def test_a_large_model_is_named_by_its_blake3_on_both_routes(tmp_path):
    config = run_config(run=large_run(tmp_path, 2), evaluation={"sites_every": 1})
    run_securely(tmp_path / "simulated", SiteSimulator(federation(3)), config)
    peers, _ = train(tmp_path, SiteSimulator(federation(3)), (3, 3, 2), config)
    assert model_after(tmp_path / "run", 2).tobytes() == model_after(tmp_path / "simulated", 2).tobytes()
    assert [algorithms(peers, f"site-{number}") for number in (1, 2, 3)] == [{"blake3"}] * 3
    assert sorted(map(algorithm_of, peers.files_left)) == ["blake3"]


def test_a_secure_session_of_a_large_model_uses_blake3(tmp_path):
    credentials, simulator = secure_simulator(tmp_path / "keys", secure_sites(3))
    peers, state = train(tmp_path, simulator, (3, 2, 1), secure_config(run=large_run(tmp_path, 3)), credentials)
    rounds = [state.rounds[number] for number in (1, 2, 3)]
    assert [(len(entry.closed.survivors), len(entry.opened)) for entry in rounds] == [(3, 1)] * 3
    receipts = sorted((tmp_path / "run" / "rounds").glob("*/receipt.json"))
    assert [re.search(r"receipt/(v\d)", path.read_text())[1] for path in receipts] == ["v2"] * 3
    assert {algorithm_of(digest) for digest, is_whole in peers.prefetched if is_whole} == {"blake3"}
