import functools
import importlib.util
import itertools
import logging
import threading

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, MetricRecord
from flwr.serverapp import strategy

from fl.flower.apps.resume.object_graph import ObjectGraph, UncapturableError
from fl.flower.apps.resume.replay import DivergenceError
from fl.journal.event_log import load_state
from tests.support.resumed_apps import AppUnderTest, check_every_crash, model, outcome

LIMIT_BYTES = 120_000
"""About four rounds of ``model(1000)``."""

evaluations = 0


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.ERROR, "flwr")
    caplog.set_level(logging.WARNING)


def count_evaluation():
    global evaluations
    evaluations += 1
    return evaluations


class Decaying(strategy.FedAvgM):
    aggregations = 0

    def __init__(self, history):
        super().__init__(server_momentum=0.5, fraction_train=0.7, fraction_evaluate=0.0)
        self.history, self.rng = history, np.random.default_rng()

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        Decaying.aggregations += 1
        self.history["noise"].append(self.rng.normal() + np.random.normal() + np.random.default_rng().normal())
        scale = sum(self.history["noise"]) / Decaying.aggregations
        return ArrayRecord({name: Array(array.numpy() + scale) for name, array in arrays.items()}), metrics


def stateful(grid):
    global evaluations
    evaluations = Decaying.aggregations = 0  # as in a new process
    noise, best = [], -np.inf

    def evaluate(server_round, arrays):
        nonlocal best
        best = max(best, float(arrays["w"].numpy()[0]))
        return MetricRecord({"best": best, "count": count_evaluation()})

    first = Decaying({"noise": noise}).start(grid, model(1000), 8, evaluate_fn=evaluate)
    second = strategy.FedAdam().start(grid, first.arrays, 4)
    return outcome(first), outcome(second), noise, best


def test_snapshots_restore_the_state_of_the_strategy_of_evaluate_fn_and_of_main(tmp_path):
    whole = check_every_crash(tmp_path, stateful, stride=13, limit_bytes=250_000)
    assert whole.calls.read_bytes().count(b'"kind":"snapshot"') == 2
    assert whole.run() == AppUnderTest(tmp_path / "without", stateful).run()


def test_snapshots_keep_a_long_run_resumable_within_the_limit(tmp_path):
    def main(grid):
        return outcome(strategy.FedAdam().start(grid, model(1000), 8))

    app = AppUnderTest(tmp_path / "app", main, limit_bytes=150_000)
    assert app.crash(100)
    assert app.calls.stat().st_size < 150_000
    whole = AppUnderTest(tmp_path / "whole", main)
    assert app.run() == whole.run()
    assert whole.calls.stat().st_size > 200_000
    assert load_state(app.directory).rounds.keys() == load_state(whole.directory).rounds.keys()


def test_state_that_cannot_be_restored_prevents_snapshots_but_not_the_run(tmp_path, caplog):
    def main(grid):
        counter = (number for number in itertools.count())
        result = strategy.FedAvg().start(
            grid, model(1000), 5, evaluate_fn=lambda *_: MetricRecord({"n": next(counter)})
        )
        return result.evaluate_metrics_serverapp[5]["n"]

    app = AppUnderTest(tmp_path, main, limit_bytes=LIMIT_BYTES)
    assert app.run() == 5
    assert caplog.text.count("because it uses a generator, which cannot be pickled") == 1
    assert load_state(tmp_path).resume_disabled


def test_an_app_that_starts_with_other_objects_does_not_load_the_snapshot(tmp_path):
    def main(grid, **attributes):
        vars(fedavg := strategy.FedAvg()).update(attributes)
        fedavg.start(grid, model(1000), 3)

    app = AppUnderTest(tmp_path, main, limit_bytes=LIMIT_BYTES)
    app.run()
    app.main = functools.partial(main, history=[])
    with pytest.raises(DivergenceError, match="diverged from its snapshot"):
        app.run()


def test_a_torch_model_in_a_closure_is_restored_in_place_and_unchanged_data_is_not_stored():
    import torch

    def build():
        torch.manual_seed(0)
        net, data = torch.nn.Linear(3, 1), torch.utils.data.TensorDataset(torch.ones(50_000, 3))
        loader = torch.utils.data.DataLoader(data, batch_size=50_000)

        @torch.no_grad()
        def evaluate():
            net.eval()
            net.weight += net(next(iter(loader))[0]).mean()

        return net, evaluate

    (net, evaluate), (resumed, other) = build(), build()
    graph, weight = ObjectGraph(evaluate), resumed.weight
    evaluate()
    snapshot = graph.capture("extra")
    assert ObjectGraph(other).restore(snapshot) == "extra"
    assert torch.equal(weight, net.weight)
    assert not resumed.training
    assert len(snapshot) < 10_000


APP_MODULE = """
import dataclasses, enum, logging, random
from flwr.app import ArrayRecord, Context, RecordDict
Kind = enum.Enum("Kind", "A")
context, log, calls = Context(1, 1, {}, RecordDict(), {}), logging.getLogger("app"), 0

class Tracker:
    def note(self):
        global calls
        calls += 1
        context.state["model"] = ArrayRecord()
        self.last = (Kind.A.name, log, random.random)
"""


def test_the_globals_and_the_context_of_an_app_are_restored_even_if_its_module_was_unloaded(tmp_path):
    def load():
        spec = importlib.util.spec_from_file_location("unloaded_app", tmp_path / "app.py")
        spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
        return module, module.Tracker()

    (tmp_path / "app.py").write_text(APP_MODULE)
    (_, tracker), (resumed, other) = load(), load()
    graph = ObjectGraph(tracker)
    tracker.note()
    ObjectGraph(other).restore(graph.capture(None))
    assert (resumed.calls, list(resumed.context.state), other.last) == (1, ["model"], tracker.last)


@pytest.mark.parametrize(
    ("build", "change", "reason"),
    [
        (threading.Lock, None, "lock, which cannot be pickled"),
        (lambda: functools.cache(count_evaluation), None, "cache of count_evaluation"),
        (bytearray, lambda value: value.append(1), "changes a builtins.bytearray"),
        (list, lambda value: value.append(lambda: 0), "cannot be pickled"),
        (lambda: [np.ones(3)], lambda value: value.append(value[0][1:]), "view of an array"),
    ],
)
def test_state_is_refused_unless_all_of_it_can_be_restored(build, change, reason):
    def capture(value):
        graph = ObjectGraph(value)
        change(value)
        graph.capture(None)

    with pytest.raises(UncapturableError, match=reason):
        capture(build())
