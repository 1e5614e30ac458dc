"""Apps that use Flower's legacy API, with the patterns of Flower's baselines."""

from __future__ import annotations

import concurrent.futures
import json
import threading

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import fixedclipping_mod, secaggplus_mod
from flwr.common import FitIns, GetPropertiesIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import LegacyContext, Server, ServerApp, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import server as flower_server
from flwr.server.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from safetensors.numpy import load_file

from fl.errors import ConfigError, RunError
from fl.journal.event_log import load_state
from simulations.app import simulate_app

pytestmark = pytest.mark.filterwarnings("ignore:.*fork\\(\\) may lead to deadlocks:DeprecationWarning")


class Adder(NumPyClient):
    """Adds its partition ID plus one to the model, and noise if the run config asks for it."""

    def __init__(self, context):
        self.context, self.partition = context, context.node_config["partition-id"]

    def get_properties(self, config):
        return dict(self.context.node_config)

    def get_parameters(self, config):
        return [np.zeros(3, np.float32)]

    def fit(self, parameters, config):
        if self.partition == self.context.run_config.get("failing"):
            raise ValueError("no data")
        state = self.context.state
        calls = state["calls"].to_numpy_ndarrays()[0] + 1 if "calls" in state else np.array(1)
        state["calls"] = ArrayRecord([np.array(calls)])
        noise = self.context.run_config.get("noise", 0) * np.random.standard_normal(3).astype(np.float32)
        metrics = {"calls": int(calls), "dataset": "digits", json.dumps({"mean": [self.partition]}): 0}
        return [parameters[0] + self.partition + 1 + noise], 1, metrics

    def evaluate(self, parameters, config):
        return float(self.partition), 1, {"dataset": "digits", "accuracy": 0.5}


def client_fn(context: Context):
    return Adder(context).to_client()


class Keeping(FedAvg):
    """Keeps each round's results, failures and model."""

    def __init__(self, **options):
        super().__init__(**options)
        self.results, self.failures, self.model = [], [], None

    def aggregate_fit(self, server_round, results, failures):
        self.results.append(results)
        self.failures.append(failures)
        return super().aggregate_fit(server_round, results, failures)

    def evaluate(self, server_round, parameters):
        (self.model,) = parameters_to_ndarrays(parameters)
        return super().evaluate(server_round, parameters)


def run(strategy=None, *, rounds=2, sites=4, server=None, mods=None, **options):
    components = ServerAppComponents(server=server, strategy=strategy, config=ServerConfig(num_rounds=rounds))
    apps = ServerApp(server_fn=lambda context: components), ClientApp(client_fn, mods=mods)
    return simulate_app(apps, sites=sites, **options)


def test_fedavg_averages_numpy_clients_that_keep_their_state(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    strategy = Keeping()
    result = run(strategy)
    assert strategy.model.tolist() == [5.0] * 3  # twice the mean of 1, 2, 3 and 4
    assert [[res.metrics["calls"] for _, res in results] for results in strategy.results] == [[1] * 4, [2] * 4]
    assert (result.answered, result.errors, result.journal) == (1 + 2 * 8, {}, None)
    assert list(tmp_path.iterdir()) == []


def test_a_seed_gives_the_same_model_with_any_number_of_workers_and_with_a_journal(tmp_path):
    def model(**options):
        strategy = Keeping(fraction_fit=0.5, fraction_evaluate=0.1)
        run(strategy, rounds=3, sites=30, run_config={"noise": 1000.0}, **options)
        return strategy.model.tobytes()

    assert model(seed=1) == model(seed=1, workers=3) == model(seed=1, workers=2, journal=tmp_path / "run")
    assert model(seed=1) != model(seed=2)


def test_the_seed_determines_a_model_that_is_created_at_import(make_app):
    main = 'from written.model import INITIAL\ncontext.state["model"] = MetricRecord({"weight": INITIAL})'
    app = make_app(main, "", model="import numpy as np\nINITIAL = np.random.rand()")
    first, again, other = (simulate_app(app, sites=1, seed=seed).metrics for seed in (1, 1, 2))
    assert first == again != other


def test_a_client_that_raises_is_one_of_the_strategys_failures():
    strategy = Keeping()
    result = run(strategy, rounds=1, run_config={"failing": 3})
    assert strategy.model.tolist() == [2.0] * 3
    ((failure,),) = strategy.failures
    assert "ValueError: see the site's log" in str(failure)
    assert list(result.errors) == [3]


def test_a_strategy_that_waits_for_more_clients_than_there_are_names_the_option():
    with pytest.raises(ConfigError, match="the strategy waits for 100 clients, but the simulation has 4") as raised:
        run(FedAvg(min_available_clients=100))
    assert "--num-sites 100" in raised.value.hint


def test_all_clients_are_registered_before_the_strategy_first_asks():
    seen = []

    class Waiting(FedAvg):
        def initialize_parameters(self, client_manager):
            seen.extend([len(client_manager), client_manager.wait_for(4), client_manager.wait_for(5, timeout=3600)])

    run(Waiting(), rounds=0)
    assert seen == [4, True, False]


def test_a_server_that_raises_leaves_no_thread_and_no_patch(tmp_path):
    threads, fit_clients = set(threading.enumerate()), flower_server.fit_clients
    with pytest.raises(RunError, match="the ServerApp raised ZeroDivisionError"):
        run(FedAvg(on_fit_config_fn=lambda number: {"rate": 1 / (2 - number)}), journal=tmp_path / "run")
    assert set(threading.enumerate()) <= threads
    assert flower_server.fit_clients is fit_clients
    assert load_state(tmp_path / "run").status == "failed"


def test_an_interrupted_run_is_journaled_as_stopped(tmp_path):
    def interrupt(number):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(FedAvg(on_evaluate_config_fn=interrupt), journal=tmp_path / "run")
    assert load_state(tmp_path / "run").status == "stopped"


def test_a_custom_server_and_a_strategy_that_queries_its_clients_are_journaled_by_round(tmp_path):
    properties, histories = [], []

    class Querying(Keeping):
        def configure_fit(self, server_round, parameters, client_manager):
            chosen = super().configure_fit(server_round, parameters, client_manager)
            for proxy, _ in chosen:
                properties.append(proxy.get_properties(GetPropertiesIns({}), 30, server_round).properties)
            return [(proxy, FitIns(parameters, {"centre": proxy.cid.encode()})) for proxy, _ in chosen]

    class Saving(Server):
        def fit(self, num_rounds, timeout):
            histories.append(super().fit(num_rounds, timeout))
            return histories[-1]

    strategy = Querying(evaluate_fn=lambda number, arrays, config: (None, {"accuracy": None}))
    server = Saving(client_manager=SimpleClientManager(), strategy=strategy)
    run(server=server, node_config={"path": "/srv/scans"}, journal=tmp_path / "run")
    assert {"path": "/srv/scans", "partition-id": 2, "num-partitions": 4} in properties
    assert histories[0][0].losses_distributed == [(1, 1.5), (2, 1.5)]
    state = load_state(tmp_path / "run")
    assert (state.status, state.committed_rounds) == ("completed", 2)
    assert state.rounds[2].evaluated["sites"].metrics["loss"] == 1.5
    (stored,) = load_file(tmp_path / "run/rounds/0002/model.safetensors").values()
    assert stored.tolist() == [5.0] * 3


def test_the_legacy_mod_for_differential_privacy_clips_the_updates():
    inner = Keeping(initial_parameters=ndarrays_to_parameters([np.zeros(3)]))
    run(DifferentialPrivacyClientSideFixedClipping(inner, 0.0, 0.5, 4), rounds=1, mods=[fixedclipping_mod])
    assert np.linalg.norm(inner.model) == pytest.approx(0.5)


@pytest.mark.parametrize("workers", [1, 2])
def test_the_legacy_workflow_for_secure_aggregation_gives_the_mean(workers, tmp_path):
    server, strategy = ServerApp(), Keeping()

    @server.main()
    def main(grid, context):
        workflow = DefaultWorkflow(SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2, max_weight=1))
        workflow(grid, LegacyContext(context, ServerConfig(num_rounds=2), strategy))

    apps = server, ClientApp(client_fn, mods=[secaggplus_mod])
    assert simulate_app(apps, sites=4, workers=workers, journal=tmp_path / "run").errors == {}
    np.testing.assert_allclose(strategy.model, 5.0, atol=1e-3)
    assert load_state(tmp_path / "run").committed_rounds == 2


def test_a_server_with_its_own_thread_pool_gets_the_same_replies_with_any_number_of_workers(flower_log, tmp_path):
    class Threaded(Server):
        def fit_round(self, server_round, timeout):
            proxies, ins = list(self.client_manager().all().values()), FitIns(self.parameters, {})
            with concurrent.futures.ThreadPoolExecutor(8) as pool:
                results = list(pool.map(lambda proxy: (proxy, proxy.fit(ins, timeout, server_round)), proxies))
            return *self.strategy.aggregate_fit(server_round, results, []), (results, [])

    def model(workers, **options):
        strategy = Keeping()
        server = Threaded(client_manager=SimpleClientManager(), strategy=strategy)
        assert run(server=server, sites=40, run_config={"noise": 1.0}, workers=workers, **options).errors == {}
        return strategy.model.tobytes()

    assert model(1) == model(1, journal=tmp_path / "run") == model(3)
    assert "the ServerApp sends messages from several threads" in flower_log.text
    assert load_state(tmp_path / "run").committed_rounds == 2


@pytest.mark.parametrize(
    ("node_config", "message"),
    [
        ({"num-partitions": 2}, "node_config.num-partitions is set by the simulator"),
        ({"a b": 2}, "node_config has the key 'a b'"),
        ({"paths": ["a"]}, r"node_config.paths is \['a'\], must be a number"),
    ],
)
def test_an_invalid_node_config_is_refused(node_config, message):
    with pytest.raises(ConfigError, match=message):
        run(FedAvg(), node_config=node_config)
