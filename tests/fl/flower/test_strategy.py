"""Flower's strategies in run files, on the round engine."""

import dataclasses
import textwrap

import flwr.serverapp.strategy as flower
import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from fl import cli
from fl.arrays import ArrayFile
from fl.errors import ConfigError, RunError
from fl.flower.strategy_factory import create_aggregator, preview_warnings
from fl.journal import events, spool
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state
from fl.workflows.training import Engine
from tests.support.rounds.simulator import SiteSimulator, federation, run_config

TO_EACH = 'return [Message(RecordDict({{"arrays": arrays, {}}}), node, "train") for node in grid.get_node_ids()]'
FLOWER = "flwr.serverapp.strategy:"


class Crash(BaseException):
    pass


@pytest.fixture
def custom(tmp_path, request):
    """Write a subclass of Flower's FedAvg whose ``configure_train`` begins with some lines, and return its table."""

    def write(lines):
        module = f"strategy_{abs(hash((request.node.name, lines)))}"
        (tmp_path / f"{module}.py").write_text(
            "from flwr.app import *\nfrom flwr.serverapp.strategy import FedAvg\n"
            "class Custom(FedAvg):\n    def configure_train(self, server_round, arrays, config, grid):\n"
            + textwrap.indent(lines, " " * 8)
            + "\n        return super().configure_train(server_round, arrays, config, grid)\n"
        )
        return {"name": f"{module}:Custom"}

    return write


def run(directory, config, *, crash_after=lambda event: False):
    """Run or resume with three sites, and return the options of their train requests by round."""
    sites = SiteSimulator(federation(3))
    if not directory.exists():
        Journal.create(directory, config.to_dict(), clock=sites.time.clock).close()

    def listen(record):
        if crash_after(record.event):
            raise Crash

    with Journal(directory, clock=sites.time.clock, durable=False) as journal:
        journal.listener = listen
        Engine(journal, config, sites, create_aggregator(config.strategy, directory.parent)).run()
    return {request.round: request.options for request in sites.sites["site-1"].asked if request.phase == "train"}


def vector(path):
    with ArrayFile(path) as file:
        return file.vector_P.copy()


def test_qfedavg_gets_each_sites_loss_and_gives_flowers_result(tmp_path):
    table = {"name": FLOWER + "QFedAvg", "client_learning_rate": 0.05, "q": 2.0}
    run(tmp_path / "run", run_config(1, strategy=table, journal={"keep_updates": True, "keep_models": 5}))
    before = vector(model_path(tmp_path / "run", 0))
    strategy = flower.QFedAvg(client_learning_rate=0.05, q=2.0)
    strategy.current_arrays = ArrayRecord([before])
    replies = []
    for site, update in sorted(load_state(tmp_path / "run").round(1).landed.items()):
        local = before + vector(spool.update_path(tmp_path / "run", 1, site))
        metrics = MetricRecord({"train_loss": update.metrics["loss"], "num-examples": update.num_examples})
        content = RecordDict({"arrays": ArrayRecord([local]), "metrics": metrics})
        replies.append(Message(content, reply_to=Message(RecordDict({"c": ConfigRecord()}), 1, "train")))
    expected = strategy.aggregate_train(1, replies)[0].to_numpy_ndarrays()[0]
    np.testing.assert_allclose(vector(model_path(tmp_path / "run", 1)), expected, rtol=1e-5, atol=1e-7)


def test_a_wrapper_clips_the_updates_for_its_inner_strategy(tmp_path):
    table = {
        "name": FLOWER + "DifferentialPrivacyServerSideFixedClipping",
        "noise_multiplier": 0.0,
        "clipping_norm": 0.001,
        "num_sampled_clients": 3,
        "strategy": {"name": FLOWER + "FedProx", "proximal_mu": 0.25},
    }
    options = run(tmp_path / "run", run_config(1, strategy=table, journal={"keep_models": 5}))
    step = vector(model_path(tmp_path / "run", 1)) - vector(model_path(tmp_path / "run", 0))
    assert 0 < np.linalg.norm(step) <= 0.00101
    assert options[1]["proximal_mu"] == 0.25


def test_a_wrappers_noise_does_not_depend_on_numpys_seed(tmp_path):
    table = {
        "name": FLOWER + "DifferentialPrivacyServerSideFixedClipping",
        "noise_multiplier": 1.0,
        "clipping_norm": 1.0,
        "num_sampled_clients": 3,
        "strategy": {"name": FLOWER + "FedAvg"},
    }
    for name in "ab":
        np.random.seed(1)
        run(tmp_path / name, run_config(1, strategy=table))
    assert not np.allclose(vector(model_path(tmp_path / "a", 1)), vector(model_path(tmp_path / "b", 1)))


@pytest.mark.parametrize("kind", [events.RoundOpened, events.RoundClosed, events.RoundCommitted])
def test_an_adaptive_wrapper_and_its_inner_optimiser_resume_with_their_state(tmp_path, kind):
    table = {
        "name": FLOWER + "DifferentialPrivacyServerSideAdaptiveClipping",
        "noise_multiplier": 0.0,
        "clipped_count_stddev": 0.0,
        "num_sampled_clients": 3,
        "strategy": {"name": FLOWER + "FedAdam"},
    }
    config = run_config(4, strategy=table)
    run(tmp_path / "whole", config)
    with pytest.raises(Crash):
        run(tmp_path / "resumed", config, crash_after=lambda event: isinstance(event, kind) and event.round == 3)
    run(tmp_path / "resumed", config)
    assert vector(model_path(tmp_path / "resumed", 4)).tobytes() == vector(model_path(tmp_path / "whole", 4)).tobytes()


def test_the_configuration_reaches_the_sites_also_after_a_resume(tmp_path, custom):
    config = run_config(3, strategy=custom('config["lr"] *= 0.5\nconfig["local-epochs"] = server_round + 1'))
    config = dataclasses.replace(config, training=dataclasses.replace(config.training, learning_rate=0.8))
    expected = {number: {"learning_rate": 0.8 / 2**number, "epochs": number + 1} for number in (1, 2, 3)}
    assert run(tmp_path / "whole", config) == expected
    with pytest.raises(Crash):
        run(tmp_path / "resumed", config, crash_after=lambda e: isinstance(e, events.RoundOpened) and e.round == 3)
    assert run(tmp_path / "resumed", config) == {3: expected[3]}


def crash_in_round_3(directory, config):
    with pytest.raises(Crash):
        run(directory, config, crash_after=lambda event: isinstance(event, events.RoundOpened) and event.round == 3)


def test_a_strategy_resumes_with_its_containers(tmp_path, custom):
    lines = """\
import numpy
vars(self).setdefault("seen", {})[server_round] = [numpy.float32(0.5), ("a", {server_round})]
config["local-epochs"] = 1 + sum(number for number, (_, (_, same)) in self.seen.items() if same == {number})"""
    config = run_config(3, strategy=custom(lines))
    crash_in_round_3(tmp_path / "run", config)
    assert run(tmp_path / "run", config) == {3: {"epochs": 7}}


def test_a_strategy_does_not_resume_without_a_container_that_cannot_be_saved(tmp_path, custom):
    config = run_config(3, strategy=custom('vars(self).setdefault("grids", []).append(grid)'))
    crash_in_round_3(tmp_path / "run", config)
    with pytest.raises(RunError, match=r"cannot hold Custom\.grids"):
        run(tmp_path / "run", config)


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ('config["ditto"] = 0.1', "sets 'ditto', which no task receives"),
        ('if server_round == 2:\n    config["ditto"] = 0.1', "sets 'ditto'"),
        ('config["salt"], config["ids"], config["best"] = b"x", [b"y"], float("inf")', "sets 'salt'"),
        (TO_EACH.format('"extra": MetricRecord({"n": 1})'), "records other than the model"),
    ],
)
def test_what_no_task_would_receive_is_discarded_with_one_warning(tmp_path, custom, capsys, lines, message):
    assert run(tmp_path / "run", run_config(3, strategy=custom(lines))) == {1: {}, 2: {}, 3: {}}
    (warning,) = (text for text in load_state(tmp_path / "run").warnings if message in text)
    assert "does not reach the sites" in warning
    assert capsys.readouterr().err.count(f"warning: {warning}") == 1


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ('config["lr"] = config["learning_rate"] = 0.0', "training.learning_rate"),
        ('config["lr"], config["learning_rate"] = 0.1, 0.2', "two values"),
        ("arrays = ArrayRecord([2 + arrays.to_numpy_ndarrays()[0]])", "records other than the model"),
        ('config["optimizer"] = "lion"', "training.optimiser to an invalid value"),
        (TO_EACH.format('"config": ConfigRecord({"lr": 0.3 / node})'), "each site another configuration"),
        (TO_EACH.format('"control": ArrayRecord(arrays.to_numpy_ndarrays()[:1] * 2)'), "'control'"),
    ],
)
def test_a_strategy_is_refused_if_the_sites_would_train_differently(tmp_path, custom, lines, message):
    config = run_config(3, strategy=custom(lines))
    with pytest.raises(ConfigError, match=message):
        preview_warnings(config, tmp_path)
    with pytest.raises(RunError, match=f"round 1: .*{message}"):
        run(tmp_path / "run", config)
    assert not load_state(tmp_path / "run").round(1).landed


def test_a_run_that_has_trained_without_a_setting_continues_so(tmp_path, custom):
    config = run_config(2, strategy=custom('config["optimizer"] = "lion"'))
    warning = (
        "strategy Custom: configure_train sets training.optimiser to an invalid value; this does not reach the sites: "
        "in such a round, they use the run file's value"
    )
    with Journal.create(tmp_path / "run", config.to_dict()) as journal:
        journal.append(events.DataChecked(warnings=(warning,)))
    assert run(tmp_path / "run", config) == {1: {}, 2: {}}


def test_a_valid_setting_reaches_the_sites_next_to_a_discarded_one(tmp_path, custom):
    config = run_config(1, strategy=custom('config["ditto"], config["lr"] = 0.1, 0.3'))
    assert run(tmp_path / "run", config) == {1: {"learning_rate": 0.3}}


@pytest.mark.parametrize("command", ["run check", "sim run --dry-run"])
def test_a_check_warns_about_the_rounds_of_the_run(tmp_path, custom, capsys, command):
    name = custom('config[f"key-{server_round}"] = 1')["name"]
    (tmp_path / "run.toml").write_text(
        f'secagg = false\n[run]\nrounds = 2\n[task]\nname = "digits"\n[strategy]\nname = "{name}"'
    )
    assert cli.run([*command.split(), str(tmp_path / "run.toml")]) == 0
    assert capsys.readouterr().err.count("warning: strategy Custom: configure_train sets 'key-") == 2


WRAPPER = {"noise_multiplier": 1.0, "clipping_norm": 1.0, "num_sampled_clients": 3}


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("DifferentialPrivacyServerSideFixedClipping", WRAPPER, "wraps another strategy"),
        ("DifferentialPrivacyServerSideFixedClipping", {**WRAPPER, "strategy": {"name": "os:system"}}, "is not from"),
        (
            "DifferentialPrivacyClientSideFixedClipping",
            {**WRAPPER, "strategy": {"name": FLOWER + "FedAvg"}},
            "sets 'clipping_norm'",
        ),
        ("FedXgbBagging", {}, "XGBoost"),
    ],
)
def test_a_strategy_that_cannot_work_in_a_run_file_is_refused(name, arguments, message):
    with pytest.raises(ConfigError, match=message):
        create_aggregator({"name": FLOWER + name, **arguments})


def test_a_site_option_that_is_no_training_key_is_refused_before_the_run(tmp_path):
    (tmp_path / "own_option.py").write_text(
        "from fl.strategies import FedAvg\n"
        "class Ditto(FedAvg):\n    def site_options(self):\n        return {'ditto_lambda': 0.1}\n"
    )
    with pytest.raises(ConfigError, match="site_options returns 'ditto_lambda'"):
        create_aggregator({"name": "own_option:Ditto"}, tmp_path)
