"""``GridSites`` and the round engine, with simulated sites behind the gateway's socket."""

import re
from functools import partial

import numpy as np
import pytest
from flwr.app import DEFAULT_TTL, Error, Message

from fl.aggregation.waiting.deadlines import deadline_for
from fl.arrays import FileArrays, Layout, write_arrays
from fl.flower import records
from fl.flower.grid import files
from fl.flower.grid.grid_sites import GridSites
from fl.flower.strategy_factory import create_aggregator
from fl.flower.wire import messages
from fl.journal.event_log import Journal
from fl.secagg.messages import STAGES
from fl.system.files.digests import is_intact
from fl.system.files.hashes import MIN_BLAKE3_BYTES, algorithm_of
from fl.workflows.training import Engine
from tests.support.answering_gateway import Peers
from tests.support.rounds.killed import model_after
from tests.support.rounds.secure_simulator import run_securely, secure_config, secure_simulator, secure_sites
from tests.support.rounds.simulator import SiteSimulator, federation, run_config


class Sites(Peers):
    """Node ``n + 10`` is the simulator's ``site-n``."""

    def __init__(self, directory, simulator, losses):
        super().__init__(directory, {int(name[5:]) + 10: name for name in simulator.sites}, self._answer)
        self.simulator, self.seen, self.losses = simulator, [], dict(losses)

    def _answer(self, message):
        metadata, name = message.metadata, self.online[message.metadata.dst_node_id]
        job, arrays, payload = records.decode_job(message.content)
        self.seen.append((name, job.request, metadata))
        if self.losses.get(name) and job.request.phase == "train":
            self.losses[name] -= 1
            return Message(Error(messages.UNAVAILABLE, "lost"), reply_to=message)
        assert records.accepts_files(message.content)
        if digest := messages.file_named(metadata.group_id):
            assert is_intact(self.directory / digest, digest)
            arrays = FileArrays(self.directory / digest, digest)
        if job.request.stage:
            self.simulator._payloads[name, job.request.round, job.request.attempt, job.request.stage] = payload
        reply = self.simulator._reply(name, self.simulator.sites[name], job.request, arrays)
        algorithm = algorithm_of(digest)
        upload = self.directory / f"{name}.part"
        with files.use_blob_store(files.SiteBlobStore(upload, upload)):
            digest, kind = files.write_attachment(reply, algorithm=algorithm)
        if digest:
            upload.rename(self.directory / f"{metadata.message_id}.{digest}")
        answer = Message(records.encode_reply(reply, kind, brief=True), reply_to=message)
        answer.metadata.group_id = messages.with_file(metadata.group_id, digest)
        return answer


def train(directory, simulator, config, credentials=None, losses=()):
    with Sites(directory, simulator, losses) as peers, Journal.create(directory / "run", config.to_dict()) as journal:
        sites = GridSites(peers.grid, config.task, {}, deadline_of=partial(deadline_for, config, journal))
        state = Engine(journal, config, sites, create_aggregator(config.strategy), credentials=credentials).run()
        peers.files_left = sorted(path.name for path in peers.directory.iterdir())
        sites.close()
    return peers, state


def phases(peers, site):
    return [request.stage or request.phase for name, request, _ in peers.seen if name == site and request.round]


def test_a_run_gives_the_simulated_model_with_two_messages_a_round(tmp_path):
    config = run_config(2, evaluation={"sites_every": 1})
    run_securely(tmp_path / "simulated", SiteSimulator(federation(3)), config)
    peers, state = train(tmp_path, SiteSimulator(federation(3)), config)
    assert model_after(tmp_path / "run", 2).tobytes() == model_after(tmp_path / "simulated", 2).tobytes()
    assert [phases(peers, f"site-{number}") for number in (1, 2, 3)] == [["train", "evaluate"] * 2] * 3
    assert peers.files_left == [state.model_digest]
    assert not peers.directory.exists()


@pytest.mark.parametrize(("losses", "failed"), [(2, {}), (3, {"site-2": "message_lost"})])
def test_a_lost_message_is_sent_three_times_at_most(tmp_path, losses, failed):
    simulator, config = SiteSimulator(federation(3)), run_config(1, round={"quorum": 2})
    peers, state = train(tmp_path, simulator, config, losses={"site-2": losses})
    assert phases(peers, "site-2") == ["train"] * 3
    assert {site: event.code for site, event in state.rounds[1].failed.items()} == failed
    assert len(state.rounds[1].landed) == 3 - len(failed)


@pytest.mark.parametrize(("count_late", "deadline_s"), [(False, 200_000), (True, None)])
def test_a_deadline_of_several_days_reaches_the_site(tmp_path, count_late, deadline_s):
    config = run_config(1, round={"deadline_s": 200_000, "count_late": count_late})
    peers, _ = train(tmp_path, SiteSimulator(federation(2)), config)
    _, _, metadata = peers.seen[-1]
    transfer = peers.transfers[-1]
    assert (transfer.deadline_s if transfer.HasField("deadline_s") else None) == deadline_s
    assert transfer.down_bytes == transfer.up_bytes > 0
    assert metadata.ttl == 200_000 > DEFAULT_TTL


@pytest.mark.parametrize(("parameters", "is_prefetched"), [(20, False), (70_000, True)])
def test_a_secure_round_has_five_messages_and_announces_a_large_model_in_the_first(tmp_path, parameters, is_prefetched):
    write_arrays(tmp_path / "initial", Layout((("w", (parameters,)),)), [np.zeros(parameters)], durable=False)
    run = {"name": "test", "rounds": 2, "initial_model": str(tmp_path / "initial")}
    credentials, simulator = secure_simulator(tmp_path / "keys", secure_sites(3))
    peers, state = train(tmp_path, simulator, secure_config(run=run), credentials)
    assert [len(entry.closed.survivors) for entry in state.rounds.values() if entry.closed] == [3, 3]
    assert phases(peers, "site-1") == [*STAGES] * 2
    models = [(state.rounds[number].opened[0].model_digest, True) for number in (1, 1, 1, 2, 2, 2)]
    assert peers.prefetched == (models if is_prefetched else [])


def large_run(directory, rounds):
    size = MIN_BLAKE3_BYTES // 4
    write_arrays(directory / "initial", Layout((("weight", (size,)),)), [np.zeros(size)], durable=False)
    return {"name": "test", "rounds": rounds, "initial_model": str(directory / "initial")}


def algorithms(peers, site):
    digests = (messages.file_named(metadata.group_id) for name, _, metadata in peers.seen if name == site)
    return {algorithm_of(digest) for digest in digests if digest}


def test_a_large_model_is_named_by_its_blake3(tmp_path):
    config = run_config(run=large_run(tmp_path, 2), evaluation={"sites_every": 1})
    run_securely(tmp_path / "simulated", SiteSimulator(federation(3)), config)
    peers, _ = train(tmp_path, SiteSimulator(federation(3)), config)
    assert model_after(tmp_path / "run", 2).tobytes() == model_after(tmp_path / "simulated", 2).tobytes()
    assert [algorithms(peers, f"site-{number}") for number in (1, 2, 3)] == [{"blake3"}] * 3
    assert sorted(map(algorithm_of, peers.files_left)) == ["blake3"]


def test_a_secure_session_of_a_large_model_uses_blake3(tmp_path):
    credentials, simulator = secure_simulator(tmp_path / "keys", secure_sites(3))
    peers, state = train(tmp_path, simulator, secure_config(run=large_run(tmp_path, 3)), credentials)
    rounds = [state.rounds[number] for number in (1, 2, 3)]
    assert [(len(entry.closed.survivors), len(entry.opened)) for entry in rounds] == [(3, 1)] * 3
    receipts = sorted((tmp_path / "run" / "rounds").glob("*/receipt.json"))
    assert [re.search(r"receipt/(v\d)", path.read_text())[1] for path in receipts] == ["v2"] * 3
    assert {algorithm_of(digest) for digest, is_whole in peers.prefetched if is_whole} == {"blake3"}
