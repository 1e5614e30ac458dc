import concurrent.futures
import itertools
import logging
import os
import pickle
import random
import resource
import secrets
import stat
import subprocess
import sys
import time

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy
from flwr.serverapp import ServerApp, strategy

from fl.errors import JournalError, RunError, StorageError, TooFewSitesError
from fl.flower.apps.grid import Observation, SecureSum
from fl.flower.apps.resume.replay import DivergenceError
from fl.journal.app_run import discard_replay
from fl.journal.event_log import load_state
from tests.support.old_release import ROOT
from tests.support.resumed_apps import AppUnderTest, Crash, Network, Sites, check_every_crash, model, outcome, train


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.ERROR, "flwr")


def fedavg(grid, rounds=2, **arguments):
    return outcome(strategy.FedAvg(fraction_train=0.7).start(grid, model(), rounds, **arguments))


def ask(nodes, arrays, **config):
    return [Message(RecordDict({"arrays": arrays, "config": ConfigRecord(config)}), node, "train") for node in nodes]


def mean(replies):
    replies = sorted(replies, key=lambda reply: reply.metadata.src_node_id)
    values = [reply.content["arrays"]["w"].numpy() for reply in replies]
    return ArrayRecord({"w": Array(np.mean(values, axis=0) + np.random.default_rng().normal())})


@pytest.mark.guarantee
def test_a_crash_at_any_call_changes_neither_the_model_nor_the_work_of_the_sites(tmp_path):
    check_every_crash(tmp_path, fedavg)


SAMPLED = {"fraction_train": 0.9, "fraction_evaluate": 0.3}
PRIVATE = {"noise_multiplier": 0.1, "num_sampled_clients": 7}
STRATEGIES = {
    **{
        name: lambda name=name: getattr(strategy, name)(**SAMPLED)
        for name in ("FedAdagrad", "FedAdam", "FedYogi", "FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum")
    },
    "Bulyan": lambda: strategy.Bulyan(num_malicious_nodes=1, **SAMPLED),
    "FedAvgM": lambda: strategy.FedAvgM(server_momentum=0.9, **SAMPLED),
    "FedProx": lambda: strategy.FedProx(proximal_mu=0.1, **SAMPLED),
    "QFedAvg": lambda: strategy.QFedAvg(client_learning_rate=0.1, **SAMPLED),
    **{
        f"{side}Fixed": lambda side=side: getattr(strategy, f"DifferentialPrivacy{side}SideFixedClipping")(
            strategy.FedAdam(**SAMPLED), clipping_norm=1.0, **PRIVATE
        )
        for side in ("Server", "Client")
    },
    **{
        f"{side}Adaptive": lambda side=side: getattr(strategy, f"DifferentialPrivacy{side}SideAdaptiveClipping")(
            strategy.FedAvg(**SAMPLED), **PRIVATE
        )
        for side in ("Server", "Client")
    },
}


SNAPSHOT_LIMIT_BYTES = 100_000
"""Forces snapshots, and has room for torch's generator, which they include if an earlier test has imported torch."""


@pytest.mark.extended
@pytest.mark.parametrize("limit_bytes", [10**9, SNAPSHOT_LIMIT_BYTES], ids=["replayed", "from snapshots"])
@pytest.mark.parametrize("name", STRATEGIES)
def test_flowers_strategies_resume_bit_for_bit(tmp_path, name, limit_bytes):
    def main(grid):
        return outcome(STRATEGIES[name]().start(grid, model(100), 5))

    whole = check_every_crash(tmp_path, main, lambda: Sites(8), stride=61, limit_bytes=limit_bytes)
    assert (b'"snapshot"' in whole.calls.read_bytes()) == (limit_bytes == SNAPSHOT_LIMIT_BYTES)


def own_loop(grid):
    arrays = model()
    for _ in range(2):
        waiting, replies = set(grid.push_messages(ask(grid.get_node_ids(), arrays))), []
        while waiting:
            for key in list(waiting):
                grid.get_node_ids()
                for reply in grid.pull_messages([key]):
                    waiting.remove(reply.metadata.reply_to_message_id)
                    replies.append(reply)
        arrays = mean(replies)
    return arrays["w"].data


def test_an_app_with_its_own_loop_resumes(tmp_path):
    check_every_crash(tmp_path, own_loop)


def test_an_asynchronous_app_sees_replies_in_their_recorded_order(tmp_path):
    seen = []

    def main(grid):
        waiting, order = set(grid.push_messages(ask([2, 3, 4], model()))), []
        seen.append(order)
        while len(order) < 6:
            for reply in grid.pull_messages(waiting):
                order.append(reply.metadata.src_node_id)
                waiting.remove(reply.metadata.reply_to_message_id)
                waiting.update(grid.push_messages(ask(order[-1:], reply.content["arrays"])))

    app = AppUnderTest(tmp_path, main)
    assert app.crash(10)
    app.run()
    assert len(seen[0]) == 4
    assert seen[1][:4] == seen[0]
    assert app.sites.processed.total() == 3 + 6


def test_polling_does_not_grow_the_recording_and_may_be_faster_or_slower_in_a_replay(tmp_path):
    polls = [500]

    def main(grid):
        ids = grid.push_messages(ask([2, 3], model()))
        replies = []
        for _ in range(polls[0]):
            grid.get_node_ids()
            replies += grid.pull_messages(ids)
        return len(grid.send_and_receive(ask([2], mean(replies))))

    app = AppUnderTest(tmp_path, main)
    app.sites.silent = {3}
    assert app.run() == 1
    assert app.calls.stat().st_size < 4000
    for polls[0] in (3, 900):
        assert app.run() == 1
        assert app.network.pushed == []  # nor is the straggler's message sent again


def test_an_empty_pull_and_a_change_of_the_nodes_are_replayed_where_they_happened(tmp_path):
    def main(grid):
        seen = [grid.get_node_ids(), grid.get_node_ids()]
        app.sites.nodes = [2, 3]
        seen.append(grid.get_node_ids())
        ids = grid.push_messages(ask([2], model()))
        held, app.network._replies = app.network._replies, {}
        seen.append(len(grid.pull_messages(ids)))
        app.network._replies = held
        return [*seen, len(grid.pull_messages(ids))]

    app = AppUnderTest(tmp_path, main)
    assert app.run() == app.run() == [[2, 3, 4], [2, 3, 4], [2, 3], 0, 1]


def test_a_timeout_is_replayed_without_waiting_or_asking_the_late_site_again(tmp_path):
    timeouts = [0.01]

    def main(grid):
        first = grid.send_and_receive(ask([2, 3], model()), timeout=timeouts[0])
        return len(first), len(grid.send_and_receive(ask([2], mean(first))))

    app = AppUnderTest(tmp_path, main)
    app.sites.silent = {3}
    assert app.crash(3)
    app.sites.silent, timeouts[0] = set(), None
    assert app.run() == (1, 1)
    assert [message.metadata.dst_node_id for message in app.network.pushed] == [2]


def test_an_unanswered_message_is_resent_as_it_was_under_the_id_that_the_app_knows(tmp_path):
    known = []

    def main(grid):
        (message,) = ask([2], model(), step=1)
        known.extend(grid.push_messages([message]))
        message.content["config"]["step"] = 2
        return [reply.metadata.reply_to_message_id for reply in grid.pull_messages(known[-1:])]

    app = AppUnderTest(tmp_path, main)
    assert app.crash(1)
    (first,) = app.network.pushed
    assert app.run() == known[:1] == known[1:]
    (second,) = app.network.pushed
    assert (second.metadata.created_at, second.content["config"]["step"]) == (first.metadata.created_at, 1)
    assert second.metadata.ttl > first.metadata.ttl


def test_a_message_that_is_sent_again_after_its_reply_is_executed_again(tmp_path):
    def main(grid):
        messages = ask([2], model())
        return [len(grid.send_and_receive(messages, timeout=1)) for _ in range(3)]

    assert check_every_crash(tmp_path, main).sites.processed == {2: 3}


RECORD_WITH_OLD_RELEASE = """
import pathlib, pickle, fl
from flwr.serverapp.strategy import FedAvg
from tests.support.resumed_apps import AppUnderTest, model
assert pathlib.Path(fl.__file__).is_relative_to(pathlib.Path.cwd())
app = AppUnderTest(pathlib.Path("run"), lambda grid: FedAvg(fraction_train=0.7).start(grid, model(), 2))
assert app.crash(19)
pathlib.Path("sites").write_bytes(pickle.dumps(app.sites))
"""


def test_a_recording_of_release_0_2_0_resumes(tmp_path):
    command = ["git", "archive", "9738fb56", "fl", "tests/support/resumed_apps.py"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("needs the repository's history")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=tmp_path, check=True)
    subprocess.run([sys.executable, "-c", RECORD_WITH_OLD_RELEASE], cwd=tmp_path, check=True)
    app = AppUnderTest(tmp_path / "whole", fedavg)
    expected, processed = app.run(), app.sites.processed
    app.directory, app.sites = tmp_path / "run", pickle.loads((tmp_path / "sites").read_bytes())
    assert (app.run(), app.sites.processed) == (expected, processed)
    assert 0 < len(app.network.pushed) < processed.total()


def test_a_last_message_whose_reply_the_app_ignores_is_still_delivered(tmp_path):
    app = AppUnderTest(tmp_path, lambda grid: grid.push_messages(ask([2, 3], model())))
    assert app.crash(1)
    app.run()
    assert app.sites.processed == {2: 1, 3: 1}


def test_a_refused_message_has_no_id_and_one_for_a_node_that_has_gone_gets_an_error(tmp_path):
    def main(grid):
        ids = grid.push_messages(ask([9, 2, 3], model()))
        return [bool(key) for key in ids], sorted(reply.has_error() for reply in grid.wait(ids[1:], None))

    app = AppUnderTest(tmp_path, main)
    assert app.crash(3)
    app.sites.nodes = [2]
    assert app.run() == app.run() == ([False, True, True], [False, True])


@pytest.mark.extended
def test_an_app_that_calls_the_grid_from_a_thread_pool_resumes(tmp_path):
    def main(grid):
        def call(message):
            time.sleep(secrets.randbelow(3) / 1000)
            return grid.send_and_receive([message])[0]

        arrays = model()
        for _ in range(2):
            with concurrent.futures.ThreadPoolExecutor(3) as pool:
                arrays = mean(pool.map(call, ask(grid.get_node_ids(), arrays)))
        return arrays["w"].data

    check_every_crash(tmp_path, main, lambda: Sites(5), patience_s=20)


@pytest.mark.extended
def test_a_legacy_app_resumes(tmp_path):
    def client(message, state):
        class Client(NumPyClient):
            def get_parameters(self, config):
                return [np.zeros(3)]

            def fit(self, parameters, config):
                return [parameters[0] + np.random.default_rng([node, state]).normal(size=3)], node, {}

            def evaluate(self, parameters, config):
                return float(parameters[0].sum()), node, {}

        node = message.metadata.dst_node_id
        app = ClientApp(client_fn=lambda context: Client().to_client())
        return app(message, Context(0, node, {}, RecordDict(), {})).content

    def main(grid):
        models = []
        fedavg = legacy.FedAvg(fraction_fit=0.7, evaluate_fn=lambda _, arrays, __: models.append(arrays[0].tobytes()))
        app = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=fedavg, config=ServerConfig(2)))
        app(grid, Context(grid.run.run_id, 1, {}, RecordDict(), {}))
        assert len(set(models)) == 3
        return models

    check_every_crash(tmp_path, main, lambda: Sites(3, client))


def test_an_app_that_sends_the_time_stops_with_the_round_the_site_and_the_key(tmp_path):
    app = AppUnderTest(tmp_path, lambda grid: fedavg(grid, evaluate_config=ConfigRecord({"at": time.time()})))
    assert app.crash(12)
    with pytest.raises(DivergenceError) as raised:
        app.run()
    where = r"in round 1 \(Grid call 2\): the evaluate message to site-\d differs in content\['config'\]\['at'\]$"
    raised.match(where)
    assert "clock" in raised.value.hint
    assert app.network.steps == 0


def observed(value):
    return Observation(kind="finished", arrays=ArrayRecord([np.array([value])]))


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (lambda grid: None, "it returns, but before the restart it sent messages"),
        (lambda grid: grid.push_messages(ask([3], model())), "a message to node 3 instead of site-2"),
        (lambda grid: grid.push_messages(ask([2, 3], model())), "2 messages instead of 1"),
        (lambda grid: grid.push_messages(ask([2], model(5))), r"differs in content\['arrays'\]"),
        (lambda grid: [grid.send_and_receive(ask([2], model())), grid.observe(observed(2))], "final model differs"),
        (lambda grid: [grid.pull_messages(["x"]) for _ in itertools.count()], "it keeps waiting for replies"),
        (lambda grid: [grid.get_nodes() for _ in itertools.count()], "it keeps asking for the nodes"),
    ],
)
def test_any_other_call_than_the_recorded_one_is_divergence(tmp_path, changed, expected):
    def main(grid):
        grid.send_and_receive(ask([2], model()))
        grid.observe(observed(1))

    app = AppUnderTest(tmp_path, main, patience_s=0)
    app.run()
    app.main = changed
    with pytest.raises(DivergenceError, match=expected):
        app.run()
    assert app.network.steps == 0


def test_unseeded_noise_in_the_last_replayed_aggregation_is_divergence(tmp_path):
    class Noisy(strategy.FedAvg):
        def aggregate_train(self, server_round, replies):
            return ArrayRecord([np.array([random.SystemRandom().random()])]), None

        def configure_evaluate(self, *_):
            raise Crash

    app = AppUnderTest(tmp_path, lambda grid: Noisy().start(grid, model()))
    assert app.crash(None)
    with pytest.raises(DivergenceError, match=r"round 1 .* its aggregated model differs"):
        app.run()


def test_an_app_that_catches_the_divergence_cannot_continue(tmp_path):
    def main(grid):
        for _ in range(2):
            with pytest.raises(DivergenceError):
                grid.push_messages(ask([3], model()))

    app = AppUnderTest(tmp_path, lambda grid: grid.send_and_receive(ask([2], model())))
    app.run()
    app.main = main
    with pytest.raises(DivergenceError):
        app.run()
    assert app.network.steps == 0


def test_after_a_failure_the_trailing_errors_are_retried_but_after_a_crash_they_are_replayed(tmp_path):
    def broken(message, state):
        if message.content["config"]["server-round"] > 1:
            raise ImportError("no module named torch")
        return train(message, state)

    def main(grid):
        return outcome(strategy.FedAvg().start(grid, model(), 3))

    app = AppUnderTest(tmp_path / "app", main, Sites(client=broken))
    failed = app.run()
    app.sites.client = train
    assert app.run() == failed
    app.fail()
    assert app.crash(0)
    assert app.run() == AppUnderTest(tmp_path / "whole", main).run() != failed
    assert set(app.sites.processed.values()) == {6}


def test_a_secure_round_is_one_call_whose_error_is_replayed_only_if_the_app_went_on(tmp_path):
    runs, failing = [], {0, 2}

    def main(grid):
        def run(inner, messages):
            assert isinstance(inner, Network)
            runs.append(step)
            if step in failing:
                raise TooFewSitesError("too few", hint="wait")
            content = RecordDict({"arrays": model(), "metrics": MetricRecord({"loss": 0.5})})
            return SecureSum(content=content, survivors=("site-2",), epsilon=1.5, state="{}")

        results = []
        for step in range(3):
            try:
                results.append(grid.secure_round(ask([2], model(), step=step), run))
            except TooFewSitesError as err:
                results.append(err.hint)
        return results

    app = AppUnderTest(tmp_path, main)
    first = app.run()
    failing.clear()
    second = app.run()
    assert first[0] == first[2] == "wait"
    assert second[:2] == first[:2]
    assert second[2].survivors == ("site-2",)
    assert runs == [0, 1, 2, 2]


def test_a_torn_last_entry_is_repeated(tmp_path):
    app = AppUnderTest(tmp_path, fedavg)
    expected, processed, whole = app.run(), app.sites.processed.copy(), app.calls.read_bytes()
    last_reply_end = whole.index(b"flc1", whole.rindex(b'"replies"'))
    for torn in (whole[: last_reply_end - 1], whole[: last_reply_end - 9] + bytes(9), whole[:-3], whole + bytes(99)):
        app.calls.write_bytes(torn)
        assert app.run() == expected
        assert app.sites.processed == processed


@pytest.mark.parametrize("marker", [b'"push"', b"NUMPY"])
def test_damage_before_the_last_entry_is_refused(tmp_path, marker):
    app = AppUnderTest(tmp_path, fedavg)
    app.run()
    damaged = app.calls.read_bytes().replace(marker, marker.swapcase(), 1)
    app.calls.write_bytes(damaged)
    with pytest.raises(JournalError, match="is damaged at byte"):
        app.run()
    assert (app.network.steps, app.calls.read_bytes()) == (0, damaged)


@pytest.mark.guarantee
@pytest.mark.parametrize("limit_bytes", [10**9, 200_000], ids=["replayed", "from snapshots"])
def test_a_full_disk_stops_the_app_and_loses_nothing(tmp_path, limit_bytes):
    def main(grid):
        return outcome(strategy.FedAdam().start(grid, model(2500), 3))

    whole = AppUnderTest(tmp_path / "whole", main, limit_bytes=limit_bytes)
    expected = whole.run()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    for free_bytes in range(3000, 120_000, 17_000):
        app = AppUnderTest(tmp_path / str(free_bytes), main, limit_bytes=limit_bytes)
        resource.setrlimit(resource.RLIMIT_FSIZE, (free_bytes, hard))
        try:
            with pytest.raises(StorageError):
                app.run()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert app.run() == expected
        assert app.sites.processed == whole.sites.processed


def test_beyond_the_limit_the_run_continues_without_its_recording_and_cannot_resume(tmp_path):
    app = AppUnderTest(tmp_path / "app", own_loop, limit_bytes=3000)
    assert app.run() == AppUnderTest(tmp_path / "whole", own_loop).run()
    assert "limit of 3,000 bytes" in load_state(app.directory).resume_disabled
    assert app.calls.stat().st_size == 0
    with pytest.raises(RunError, match="cannot be resumed: its recorded replies exceeded"):
        app.run()


def test_the_recording_is_private_and_a_run_without_it_does_not_start_again(tmp_path):
    app = AppUnderTest(tmp_path, fedavg)
    assert app.crash(12)
    assert stat.S_IMODE(app.calls.stat().st_mode) == 0o600
    discard_replay(tmp_path)
    assert "replay" not in os.listdir(tmp_path)
    with pytest.raises(RunError, match="calls is missing"):
        app.run()
    assert app.network.steps == 0
