"""The journal of a Flower app: its rounds, metrics and final model, also across restarts, and its report."""

import csv
import hashlib
import io
import json
import math
import pickle
import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, Strategy
from safetensors import safe_open
from safetensors.numpy import load_file

from fl import cli
from fl.errors import JournalError, RunError, StorageError
from fl.flower.apps import contents, hooks
from fl.flower.apps.final_model import SERIALISED
from fl.flower.apps.grid import Observation, SecureSum
from fl.flower.apps.recorder import Recorder
from fl.journal import events
from fl.journal.app_run import AppRun
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state
from fl.report import export
from fl.report.facts.gather import gather
from fl.report.render import page
from tests.support.recorded_apps import SITES, FunctionGrid, failing, model, recorded, run, train_or_evaluate

STEP = (10 * 1 + 20 * 2 + 30 * 3) / 60
"""What a round of FedAvg adds to the model, and its mean training loss."""
SNAPSHOT_LIMIT_BYTES = 60_000
"""A limit of the recording at which FedAvg gets a snapshot every few rounds."""


def messages(kind, arrays=None, nodes=SITES, group=""):
    content = {} if arrays is None else {"arrays": arrays}
    return [Message(RecordDict(content), node, kind, group_id=group) for node in nodes]


def evaluate_centrally(number, arrays):
    return MetricRecord({"accuracy": number / 10})


def fedavg(grid, context, rounds=2):
    FedAvg().start(grid, model(), rounds, timeout=5, evaluate_fn=evaluate_centrally)


def two_strategies(grid, context):
    first = FedAvg().start(grid, model(), 1, evaluate_fn=evaluate_centrally)
    FedAvg(fraction_evaluate=0.0).start(grid, first.arrays, 2, evaluate_fn=evaluate_centrally)


def own_loop(grid, context):
    arrays = model()
    for _ in range(2):
        waiting, replies = [grid.push_messages([one])[0] for one in messages("train", arrays)], []
        while len(replies) < len(waiting):
            replies += grid.pull_messages(waiting)
        arrays = model(np.mean([it.content["arrays"]["w"].numpy()[0] for it in replies if it.has_content()]))
        grid.send_and_receive(messages("evaluate", arrays))
    context.state["weights"] = arrays


def asynchronous(grid, context):
    """Takes the oldest reply as the new model, and sends that to the same site."""
    waiting = list(grid.push_messages(messages("train", model())))
    for _ in range(5):
        (reply,) = grid.pull_messages([waiting.pop(0)])
        context.state["model"] = reply.content["arrays"]
        if len(waiting) + _ < 4:
            waiting += grid.push_messages(messages("train", reply.content["arrays"], [reply.metadata.src_node_id]))


def queries(grid, context):
    for _ in range(2):
        grid.send_and_receive(messages("query"))


class Queries(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        grid.send_and_receive(messages("query"))
        return super().configure_train(server_round, arrays, config, grid)


def strategy_with_queries(grid, context):
    Queries().start(grid, model(), 2)


class LegacyClient(NumPyClient):
    def __init__(self, number):
        self.number = number

    def get_parameters(self, config):
        return [np.zeros(4)]

    def fit(self, parameters, config):
        return [parameters[0] + self.number], 10 * self.number, {"loss": self.number, "note": "text"}

    def evaluate(self, parameters, config):
        return float(self.number), 10 * self.number, {"accuracy": 0.5}


def legacy_grid(mods=None):
    app = ClientApp(client_fn=lambda context: LegacyClient(context.node_id - 10).to_client(), mods=mods)
    contexts = {
        node: Context(run_id=1, node_id=node, node_config={}, state=RecordDict(), run_config={}) for node in SITES
    }
    return FunctionGrid(lambda message: app(message, contexts[message.metadata.dst_node_id]).content)


def legacy_strategy(**options):
    return legacy.FedAvg(
        evaluate_fn=lambda number, *_: (1 / (number + 1), {"accuracy": np.float32(0.25), "name": "x", "none": None}),
        min_fit_clients=3,
        **options,
    )


def server_fn(grid, context):
    components = ServerAppComponents(strategy=legacy_strategy(), config=ServerConfig(num_rounds=2))
    ServerApp(server_fn=lambda context: components)(grid, context)


def default_workflow(grid, context, fit_workflow=None):
    strategy = legacy_strategy(initial_parameters=ndarrays_to_parameters([np.zeros(4)]))
    DefaultWorkflow(fit_workflow)(grid, LegacyContext(context, ServerConfig(num_rounds=2), strategy))


def secure(grid, context):
    grid.observe(Observation(kind="masked"))
    grid.send_and_receive(messages("evaluate", model(7.0)))
    content = RecordDict({"arrays": model(1.0), "metrics": MetricRecord({"loss": 0.5, "num-examples": 30})})
    summed = SecureSum(
        content=content, survivors=("berlin", "lyon"), dropped=("porto",), size_bytes=64, receipt="{}", epsilon=1.5
    )
    context.state["model"] = grid.secure_round(messages("train", model()), lambda *_: summed).content["arrays"]


def final_model(directory):
    state = load_state(directory)
    path = model_path(directory, state.committed_rounds)
    assert hashlib.sha256(path.read_bytes()).hexdigest() == state.model_digest
    return load_file(path)


def test_a_strategy_has_its_rounds_metrics_and_final_model_in_the_journal(tmp_path):
    state = run(tmp_path, fedavg)
    assert (state.committed_rounds, state.planned_rounds, state.initialised.parameters) == (2, 2, 4)
    entry = state.rounds[2]
    assert entry.opened[0].cohort == entry.closed.survivors == ("berlin", "lyon", "porto")
    assert entry.opened[0].deadline_s == 5
    assert (entry.landed["lyon"].num_examples, entry.landed["lyon"].metrics) == (20, {"loss": 2.0})
    assert entry.landed["lyon"].size_bytes > len(model()["w"].data)
    assert (entry.committed.num_examples, entry.committed.metrics) == (60, {"loss": pytest.approx(STEP)})
    assert entry.evaluated["sites"].metrics == {"eval_loss": pytest.approx(2 * STEP * 2)}
    assert [state.rounds[n].evaluated["centre"].metrics["accuracy"] for n in range(3)] == [0.0, 0.1, 0.2]
    np.testing.assert_allclose(final_model(tmp_path)["w"], 2 * STEP, rtol=1e-6)
    assert list(tmp_path.glob("rounds/*/*")) == [model_path(tmp_path, 2)]


def test_the_rounds_of_a_second_strategy_continue_those_of_the_first(tmp_path):
    state = run(tmp_path, two_strategies)
    assert [event.rounds for event in recorded(tmp_path) if isinstance(event, events.RoundsPlanned)] == [1, 3]
    assert [state.rounds[n].evaluated["centre"].metrics["accuracy"] for n in range(4)] == [0.0, 0.1, 0.1, 0.2]
    np.testing.assert_allclose(final_model(tmp_path)["w"], 3 * STEP, rtol=1e-6)


def test_only_the_outermost_of_a_mixin_a_subclass_and_a_wrapper_is_recorded(tmp_path):
    def main(grid, context):
        class Mixin:
            def aggregate_train(self, server_round, replies):
                return super().aggregate_train(server_round, replies)[0], MetricRecord({"own": server_round})

        class Custom(Mixin, FedAvg):
            def start(self, grid):
                result = super().start(grid, model(), 1)
                result.arrays = model(9.0)
                return result

        inner = Custom(fraction_evaluate=0.0)
        DifferentialPrivacyServerSideFixedClipping(inner, 0.0, 100.0, 3).start(grid, model(), 1)
        inner.start(grid)

    state = run(tmp_path, main)
    assert [entry.committed.metrics for entry in state.rounds.values()] == [{"own": 1.0}] * 2
    assert final_model(tmp_path)["w"].tolist() == [9.0] * 4


def test_the_hooks_leave_strategies_and_random_numbers_as_they_were(tmp_path):
    before = FedAvg.aggregate_train, dict(vars(Strategy))
    with AppRun(app="a/b").create_journal(tmp_path, durable=False) as journal:
        outcomes = []
        for grid in (FunctionGrid(), Recorder(FunctionGrid(), journal)):
            random.seed(1)
            with hooks.observing(grid):
                result = (strategy := FedAvg(fraction_train=0.7)).start(grid, model(), 3)
                outcomes.append((pickle.dumps(strategy), result.arrays["w"].data, random.getstate()))
    assert outcomes[0] == outcomes[1]
    assert (FedAvg.aggregate_train, dict(vars(Strategy))) == before


def test_a_strategy_that_only_evaluates_has_rounds_but_no_model(tmp_path):
    state = run(tmp_path, lambda grid, _: FedAvg(fraction_train=0.0).start(grid, model(1.0), 2))
    assert [entry.evaluated["sites"].metrics for entry in state.rounds.values()] == [{"eval_loss": 2.0}] * 2
    assert (state.committed_rounds, state.final_model, state.warnings) == (2, None, [])


def test_queries_inside_a_strategy_do_not_shift_its_rounds(tmp_path):
    state = run(tmp_path, strategy_with_queries)
    other = [(event.round, event.metrics) for event in recorded(tmp_path) if isinstance(event, events.ReplyLanded)]
    assert other == [(number, {"rows": rows}) for number in (0, 1) for rows in (10, 20, 30)]
    assert state.committed_rounds == 2


def test_messages_that_an_own_loop_pushes_one_by_one_form_one_round(tmp_path):
    state = run(tmp_path, own_loop)
    assert [entry.opened[0].cohort for entry in state.rounds.values()] == [("berlin", "lyon", "porto")] * 2
    assert state.rounds[2].committed.metrics == {"loss": pytest.approx(STEP)}
    assert state.rounds[2].evaluated["sites"].metrics == {"eval_loss": 8.0}
    assert (state.planned_rounds, state.final_model.origin) == (2, 'context.state["weights"]')
    assert final_model(tmp_path)["w"].tolist() == [4.0] * 4


def test_threads_that_send_one_message_each_form_a_round_by_their_group(tmp_path):
    def main(grid, context):
        for group in "12":
            with ThreadPoolExecutor(3) as pool:
                list(pool.map(lambda one: grid.send_and_receive([one]), messages("train", model(), group=group)))

    state = run(tmp_path, main)
    assert [entry.closed.survivors for entry in state.rounds.values()] == [("berlin", "lyon", "porto")] * 2
    assert state.warnings[0].startswith("the run has no final model: the app returned none")


def test_an_asynchronous_app_has_each_update_in_the_round_in_which_it_arrived(tmp_path):
    state = run(tmp_path, asynchronous)
    landed = [(e.round, e.site, e.late_from) for e in recorded(tmp_path) if isinstance(e, events.UpdateLanded)]
    assert landed == [(1, "berlin", 0), (2, "lyon", 1), (3, "porto", 1), (3, "berlin", 2), (3, "lyon", 0)]
    assert [e.round for e in recorded(tmp_path) if isinstance(e, events.RoundCommitted)] == [1, 2, 3]
    assert not state.never_trained
    facts = gather(tmp_path)
    assert sum(entry.sent_bytes for entry in facts.rounds) == 5 * len(model()["w"].data)
    assert not facts.reasons


def test_an_app_that_only_queries_has_rounds_and_needs_no_model(tmp_path):
    state = run(tmp_path, queries, FunctionGrid(failing(13)))
    assert [(entry.phase, entry.committed.metrics) for entry in state.rounds.values()] == [("query", {"rows": 15})] * 2
    assert state.rounds[1].failed["porto"].reason == "no data"
    assert (state.warnings, state.never_trained, state.trained) == ([], {}, set())


@pytest.mark.parametrize("main", [server_fn, default_workflow])
def test_a_legacy_app_is_recorded(tmp_path, main):
    state = run(tmp_path, main, legacy_grid())
    entry = state.rounds[2]
    assert (state.committed_rounds, entry.landed["porto"].num_examples) == (2, 30)
    assert entry.committed.metrics == {"loss": pytest.approx(STEP)}
    assert entry.evaluation.landed["porto"].metrics == {"loss": 3.0, "accuracy": 0.5}
    assert entry.evaluated["sites"].metrics == {"loss": pytest.approx(STEP)}
    assert entry.evaluated["centre"].metrics == {"loss": pytest.approx(1 / 3), "accuracy": 0.25}
    weights = final_model(tmp_path)["0"]
    assert (weights.dtype, weights[0]) == (np.float64, pytest.approx(2 * STEP))
    asked = [answer.phase for answer in gather(tmp_path).preliminary]
    assert asked == (["other"] if main is server_fn else [])


def test_a_metric_that_is_aggregated_to_a_dictionary_is_kept(tmp_path):
    strategy = legacy_strategy(evaluate_metrics_aggregation_fn=lambda _: {"accuracy": {"MNIST": 0.125}})
    app = ServerApp(server_fn=lambda _: ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=1)))
    metrics = run(tmp_path, app, legacy_grid()).rounds[1].evaluated["sites"].metrics
    assert metrics == pytest.approx({"loss": STEP, "accuracy": 0.5, "accuracy.MNIST": 0.125})


def own_wait(grid, context):
    while len(grid.get_node_ids()) < 3:
        pass


@pytest.mark.parametrize(("main", "needed"), [(fedavg, 2), (server_fn, 2), (own_wait, 0)])
def test_a_wait_for_nodes_is_recorded_until_they_connect(tmp_path, monkeypatch, main, needed):
    monkeypatch.setattr("fl.flower.apps.waiting.MIN_POLLING_S", 0.0)
    grid = legacy_grid() if main is server_fn else FunctionGrid()
    nodes, waits = grid.get_nodes(), []
    grid.get_nodes = lambda: nodes if waits else nodes[:1]
    run(tmp_path, main, grid, listener=lambda it: it.event.kind == "run_waiting" and waits.append(it.event))
    assert waits == [events.RunWaiting(cause="sites", needed=needed, online=1), events.RunWaiting()]


def test_a_replay_is_recorded_until_the_app_has_caught_up(tmp_path):
    def main(grid, context):
        grid.report_replay(grid.inner.is_replaying)
        fedavg(grid, context)

    with pytest.raises(Killed):
        run(tmp_path, main, listener=kill_after(8))
    later = []
    run(tmp_path, main, listener=lambda it: later.append(it.event))
    assert later[:2] == [events.RunWaiting(cause="replay"), events.RunWaiting()]


def test_flowers_own_secure_aggregation_records_nothing_about_one_site(tmp_path):
    workflow = SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2)
    state = run(tmp_path, lambda *arguments: default_workflow(*arguments, workflow), legacy_grid([secaggplus_mod]))
    entry = state.rounds[2]
    assert [stage.stage for stage in entry.stages] == ["advertise", "share", "mask", "unmask"]
    assert (state.committed_rounds, entry.landed, entry.sum.num_examples, len(entry.sum.survivors)) == (2, {}, 60, 3)
    assert {(landed.num_examples, len(landed.metrics)) for landed in entry.evaluation.landed.values()} == {(0, 0)}
    assert entry.evaluated["sites"].metrics == {"loss": pytest.approx(STEP)}
    np.testing.assert_allclose(final_model(tmp_path)["0"], 2 * STEP, atol=0.01)


def test_a_secure_round_records_its_sum_receipt_and_epsilon_and_no_value_of_a_site(tmp_path):
    state = run(tmp_path, secure)
    entry = state.rounds[2]
    assert (entry.sum.survivors, entry.sum.dropped, entry.received_bytes) == (("berlin", "lyon"), ("porto",), 128)
    assert (entry.committed.metrics, entry.committed.num_examples, state.epsilon) == ({"loss": 0.5}, 30, 1.5)
    assert entry.sum.receipt_digest == hashlib.sha256((tmp_path / "rounds/0002/receipt.json").read_bytes()).hexdigest()
    assert [(reason.code, reason.sites) for reason in gather(tmp_path).reasons] == [("dropped_out", ("porto",))]
    assert state.rounds[1].evaluated["sites"].metrics == {"eval_loss": 14.0}
    of_sites = [event for event in recorded(tmp_path) if hasattr(event, "site") and hasattr(event, "metrics")]
    assert [(event.metrics, event.num_examples, event.received_bytes) for event in of_sites] == [({}, 0, 0)] * 3


def test_a_masked_run_withholds_the_aggregate_of_a_single_site(tmp_path):
    state = run(tmp_path, secure, FunctionGrid(failing(11, 12)))
    assert (state.rounds[1].evaluated["sites"].metrics, state.rounds[1].evaluated["sites"].num_examples) == ({}, 0)


def test_errors_and_timeouts_are_recorded_with_their_sites(tmp_path, capsys):
    answer = failing(12, reason="first\n\x1b[31m\ud800" + "x" * 10**6)
    grid = FunctionGrid(lambda message: None if message.metadata.dst_node_id == 13 else answer(message))

    def main(grid, context):
        grid.send_and_receive(messages("train", model()), timeout=0)

    with AppRun(app="a/b").create_journal(tmp_path, durable=False) as journal:
        main(recorder := Recorder(grid, journal), None)
        recorder.finish(Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config={}))
    entry = load_state(tmp_path).rounds[1]
    assert (entry.closed.survivors, entry.closed.missing) == (("berlin",), ("porto",))
    assert entry.failed["lyon"].reason == ("first ?[31m?" + "x" * 500)[: contents.MAX_REASON_LENGTH]
    assert {reason.code for reason in gather(tmp_path).reasons} == {"silent", "task_failed"}
    assert "lyon failed on every request: first" in capsys.readouterr().err


def test_a_run_in_which_every_reply_is_an_error_fails(tmp_path):
    with pytest.raises(RunError, match=r"every site failed; \w+: no data"):
        run(tmp_path, fedavg, FunctionGrid(failing(*SITES)))
    assert load_state(tmp_path).final_model is None


def test_hostile_metrics_are_bounded_and_the_report_shows_the_rest(tmp_path):
    def answer(message):
        content = train_or_evaluate(message)
        if message.metadata.dst_node_id == 11:
            hostile = {"nan": math.nan, "huge": 1.7e308, "tiny": 5e-324, "list": [1, 2], "long": [0.0] * 1000}
            hostile |= {"<script>": 1, "=cmd()": 1, "x" * 65: 1, "line\n": 1, "num-examples": 2**63}
            content["metrics"] = MetricRecord(hostile | {f"m{len(grid.sent)}.{n}": n for n in range(1000)})
        return content

    state = run(tmp_path, own_loop, grid := FunctionGrid(answer))
    landed = state.rounds[1].landed["berlin"]
    assert list(landed.metrics)[:6] == ["nan", "huge", "tiny", "list[0]", "list[1]", "m3.0"]
    assert (landed.metrics["huge"], landed.metrics["tiny"], landed.num_examples) == (math.inf, 0.0, 0)
    names = {name for event in recorded(tmp_path) if getattr(event, "site", "") == "berlin" for name in event.metrics}
    assert len(names) == contents.MAX_METRICS
    assert state.rounds[2].committed.metrics["loss"] == pytest.approx((20 * 2 + 30 * 3) / 50)
    assert "some metrics are not recorded" in page.render(gather(tmp_path))


def ends_with(initial, final):
    def main(grid, context):
        grid.send_and_receive(messages("train", model(initial)))
        context.state["model"] = ArrayRecord({**model(final), "step": Array(np.ones(1))})

    return main


def test_nan_in_the_final_model_fails_the_run(tmp_path):
    with pytest.raises(RunError, match='NaN in "w"'):
        run(tmp_path, ends_with(0.0, np.nan))


@pytest.mark.parametrize(("initial", "final"), [(0.0, -np.inf), (np.nan, np.nan)])
def test_infinity_and_a_nan_that_the_initial_model_had_are_intended(tmp_path, initial, final):
    assert run(tmp_path, ends_with(initial, final)).final_model


def test_every_dtype_of_the_final_model_survives_exactly(tmp_path):
    kinds = ["bool", "uint8", "int8", "float16", "int16", "uint16", "float32", "int32", "float64", "int64", "uint64"]
    arrays = {kind: np.arange(3).astype(kind) for kind in kinds}
    arrays |= {"scalar": np.array(2**62 + 1), "fortran": np.arange(6.0).reshape(2, 3).T, "empty": np.zeros((0, 2))}
    record = ArrayRecord({name: Array(array) for name, array in arrays.items()})
    record["complex"] = Array(np.array([1 + 2j]))
    record["trees"] = Array(dtype="", shape=(), stype="xgboost", data=b"\x00booster")

    def main(grid, context):
        grid.send_and_receive(messages("train", model()))
        context.state["model"] = record

    run(tmp_path, main)
    stored = final_model(tmp_path)
    for name, array in arrays.items():
        np.testing.assert_array_equal(stored[name], array, strict=True)
    assert np.load(io.BytesIO(stored["complex"].tobytes())) == 1 + 2j
    assert stored["trees"].tobytes() == b"\x00booster"
    with safe_open(model_path(tmp_path, 1), "numpy") as file:
        assert json.loads(file.metadata()[SERIALISED]) == {"complex": "numpy.ndarray", "trees": "xgboost"}


@pytest.mark.parametrize(
    ("left", "cause"),
    [
        ({}, "sites trained after"),
        ({"model": 0.0}, "sites trained after"),  # the initial model
        ({"model": 50.0}, "sites trained after"),
        ({"best": 1.0, "last": 2.0}, "it is unclear which"),
    ],
)
def test_a_model_that_may_not_be_the_final_one_is_not_stored(tmp_path, left, cause):
    def main(grid, context):
        FedAvg().start(grid, model(), 1)
        grid.send_and_receive(messages("train", model(50.0)))
        context.state.update({name: model(value) for name, value in left.items()})

    state = run(tmp_path, main)
    assert (state.final_model, list(tmp_path.glob("rounds/*/*"))) == (None, [])
    assert state.warnings[0].startswith(f"the run has no final model: {cause}")
    np.testing.assert_allclose(load_file(tmp_path / "strategy-result.safetensors")["w"], STEP, rtol=1e-6)


def test_the_last_result_outlasts_a_failure_and_is_not_stored_again_by_a_resume(tmp_path):
    def main(grid, context):
        two_strategies(grid, context)
        raise OSError("cannot save")

    for _ in range(2):
        with pytest.raises(OSError, match="cannot save"):
            run(tmp_path, main)
        np.testing.assert_allclose(final_model(tmp_path)["w"], 3 * STEP, rtol=1e-6)
        assert list(tmp_path.glob("rounds/*/*")) == [model_path(tmp_path, 3)]
    assert [event.round for event in recorded(tmp_path) if isinstance(event, events.ModelCompleted)] == [1, 3]


class Killed(BaseException):
    pass


def kill_after(count):
    left = iter(range(count, -1, -1))

    def listener(record):
        if not next(left):
            raise Killed

    return listener


def many_rounds(grid, context):
    fedavg(grid, context, rounds=6)


APPS = [fedavg, two_strategies, own_loop, asynchronous, queries, strategy_with_queries, server_fn, secure]


@pytest.mark.extended
@pytest.mark.parametrize("main", APPS)
def test_a_restart_after_any_event_gives_the_same_journal(tmp_path, main):
    new_grid = legacy_grid if main is server_fn else FunctionGrid
    run(tmp_path / "whole", main, new_grid())
    expected = recorded(tmp_path / "whole")
    for _ in expected:
        with pytest.raises(Killed):
            run(tmp_path / "killed", main, new_grid(), listener=kill_after(0))
    run(tmp_path / "killed", main, new_grid())
    assert recorded(tmp_path / "killed") == expected


def test_a_restart_from_a_snapshot_gives_the_same_journal(tmp_path):
    run(tmp_path / "whole", many_rounds)
    expected, loaded = recorded(tmp_path / "whole"), []
    with pytest.MonkeyPatch.context() as patch:
        load = Recorder.load_snapshot
        patch.setattr(Recorder, "load_snapshot", lambda self: loaded.append(load(self)) or loaded[-1])
        for _ in range(len(expected) // 3):
            with pytest.raises(Killed):
                run(tmp_path / "killed", many_rounds, limit_bytes=SNAPSHOT_LIMIT_BYTES, listener=kill_after(2))
        run(tmp_path / "killed", many_rounds, limit_bytes=SNAPSHOT_LIMIT_BYTES)
    assert any(loaded)
    assert recorded(tmp_path / "killed") == expected


@pytest.mark.parametrize("first_error", [3, 6], ids=["evaluation", "training"])
def test_resuming_a_failed_run_replaces_the_rounds_that_had_only_errors(tmp_path, first_error):
    def main(grid, context):
        result = FedAvg().start(grid, model(), 3)
        if 3 not in result.train_metrics_clientapp:
            raise ValueError("no result")

    grid = FunctionGrid(lambda it: Error(2, "down") if len(grid.sent) > first_error else train_or_evaluate(it))
    with pytest.raises(ValueError, match="no result"):
        run(tmp_path / "failed", main, grid)
    resumed, whole = run(tmp_path / "failed", main), run(tmp_path / "whole", main)
    assert resumed.model_digest == whole.model_digest
    resumed, whole = gather(tmp_path / "failed"), gather(tmp_path / "whole")
    assert [entry.measured for entry in resumed.rounds] == [entry.measured for entry in whole.rounds]
    assert not resumed.reasons


def test_an_app_that_catches_a_full_disk_cannot_continue_unrecorded(tmp_path):
    with AppRun(app="a/b").create_journal(tmp_path, durable=False) as journal, pytest.MonkeyPatch.context() as patch:
        recorder = Recorder(grid := FunctionGrid(), journal)
        patch.setattr("os.write", lambda *_: (_ for _ in ()).throw(OSError(28, "No space left on device")))
        with pytest.raises(StorageError):
            recorder.push_messages(messages("query"))
        patch.undo()
        for call in (lambda: recorder.push_messages(messages("query")), recorder.check):
            with pytest.raises(StorageError):
                call()
    assert len(grid.sent) == 3


def test_only_the_journal_of_an_app_is_refused_by_earlier_releases(tmp_path, monkeypatch):
    AppRun(app="a/b").create_journal(tmp_path / "app").close()
    Journal.create(tmp_path / "file", {"run": {"name": "a", "rounds": 1, "seed": 0}}).close()
    monkeypatch.setattr(events, "FORMAT", 1)
    assert not load_state(tmp_path / "file").is_app
    with pytest.raises(JournalError, match="is a journal of format 2"):
        load_state(tmp_path / "app")


@pytest.mark.parametrize("main", APPS)
def test_the_report_of_an_app_has_every_format_and_no_advice_for_run_files(tmp_path, main):
    state = run(tmp_path, main, {server_fn: legacy_grid(), asynchronous: None}.get(main, FunctionGrid(failing(13))))
    facts = gather(tmp_path)
    html = page.render(facts)
    assert "Flower app <b>tests/app</b>" in html
    assert not [text for text in ("run file", "keep_best", "training.", "round.deadline", "float32") if text in html]
    document = json.loads(export.as_json(facts))
    assert (document["run"]["seed"], document["run"]["model_digest"]) == (None, state.model_digest)
    assert len(list(csv.DictReader(io.StringIO(export.rounds_csv(facts))))) == state.committed_rounds
    assert {row["site"] for row in csv.DictReader(io.StringIO(export.sites_csv(facts)))} == set(SITES.values())


def test_the_report_counts_the_bytes_of_the_messages_and_finds_the_apps_loss(tmp_path):
    grid = FunctionGrid()
    run(tmp_path, own_loop, grid)
    facts, array_bytes = gather(tmp_path), len(model()["w"].data)
    assert facts.rounds[0].sent_bytes == 6 * array_bytes
    assert facts.rounds[0].received_bytes == 3 * (array_bytes + len("lossnum-exampleseval_lossnum-examples") + 4 * 8)
    best = facts.summary.best
    assert (best.round, best.metric, best.kept) == (1, "eval_loss", False)
    assert ("best model", "not kept; only a Flower app's final model is stored") in facts.summary.rows(tmp_path)


def test_fl_privacy_spent_shows_the_epsilon_of_an_app_or_says_that_it_is_unknown(tmp_path, capsys):
    run(tmp_path / "private", secure)
    run(tmp_path / "plain", queries)
    assert cli.run(["run", "budget", str(tmp_path / "private")]) == 0
    assert "ε = 1.50" in capsys.readouterr().out
    assert cli.run(["run", "budget", str(tmp_path / "plain")]) == 2
    assert "its privacy loss is unknown" in capsys.readouterr().err


def test_the_recorders_own_average_of_an_auc_is_named_as_a_mean_of_sites(tmp_path):
    def answer(message):
        reply = train_or_evaluate(message)
        metrics = reply["metrics"]
        metrics["auc"] = metrics["num-examples"] / 40
        return reply

    entry = run(tmp_path, own_loop, FunctionGrid(answer)).rounds[1]
    expected = np.average([0.25, 0.5, 0.75], weights=[10, 20, 30])
    assert entry.committed.metrics == pytest.approx({"loss": STEP, "auc_site_mean": expected})
    assert set(entry.evaluated["sites"].metrics) == {"eval_loss", "auc_site_mean"}
