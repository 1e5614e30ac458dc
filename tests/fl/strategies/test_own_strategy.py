"""Custom strategies named by import path: unmasked, under secure aggregation, and their errors."""

import dataclasses
import sys
import textwrap

import numpy as np
import pytest

from fl.arrays import ArrayFile
from fl.errors import ConfigError, RunError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import spool
from fl.journal.checkpoint import StreamingAggregator
from fl.journal.event_log import Journal, load_state
from fl.runfile import RunConfig
from fl.workflows.training import Engine
from simulations import simulate
from tests.support.pages import ROOT
from tests.support.rounds.secure_simulator import run_securely, secure_config, secure_simulator, secure_sites
from tests.support.rounds.simulator import SiteSimulator, federation, run_config
from tests.support.strategies import folded_update, updates_of

EXAMPLE = ROOT / "examples/own_strategy"
MODULE = """
    from dataclasses import dataclass
    from fl.strategies import FedAvg, Strategy

    class Half(Strategy):
        minimum = 3

    class Loose(FedAvg):
        width: int = 3

    class Vague(FedAvg):
        needs = "everything"

    class Breaks(FedAvg):
        def step(self, update_T, model_T, state, scratch_RT, round):
            raise KeyError("second_moment")

    class Plain(Strategy):
        def __init__(self, width): ...
        def rule(self, updates, scan): ...

    number = 3
"""


@pytest.fixture(autouse=True)
def _modules_are_forgotten(monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield
    for name in ("strategies", "mine"):
        sys.modules.pop(name, None)


@pytest.fixture
def folder(tmp_path):
    """A folder with a module ``mine`` in it."""
    (tmp_path / "mine.py").write_text(textwrap.dedent(MODULE))
    return tmp_path


def test_the_example_strategies_behave_as_documented():
    shorter = create_aggregator({"name": "strategies:ShorterSteps", "half_life": 1.0}, EXAMPLE)
    updates = updates_of(np.array([[1.0, 2.0], [3.0, 4.0], [50.0, 60.0]], np.float32))
    assert isinstance(shorter, StreamingAggregator)
    np.testing.assert_allclose(folded_update(shorter.strategy, updates), [18, 22], rtol=1e-6)
    np.testing.assert_allclose(folded_update(shorter.strategy, updates, round=2), [9, 11], rtol=1e-6)
    without = create_aggregator({"name": "strategies:WithoutTheLongest"}, EXAMPLE).strategy
    np.testing.assert_allclose(folded_update(without, updates), [2, 3])


def test_only_a_strategy_that_needs_the_mean_works_with_secure_aggregation(tmp_path):
    sys.path.insert(0, str(EXAMPLE))
    credentials, sites = secure_simulator(tmp_path / "keys", secure_sites(3))
    config = secure_config(2, strategy={"name": "strategies:ShorterSteps"})
    assert run_securely(tmp_path / "run", sites, config, credentials).status == "completed"
    config = secure_config(2, strategy={"name": "strategies:WithoutTheLongest"})
    with pytest.raises(ConfigError, match="strategies:WithoutTheLongest needs each site's update") as caught:
        run_securely(tmp_path / "refused", sites, config, credentials)
    assert "fedavg" in caught.value.hint


@pytest.mark.parametrize(
    ("table", "message", "hint"),
    [
        (
            {"name": "nowhere:Mine"},
            "cannot import the strategy nowhere:Mine: No module named 'nowhere'",
            "is nowhere.py in {folder}?",
        ),
        (
            {"name": "mine:Hallf"},
            "unknown strategy in mine: Hallf",
            "known: Breaks, FedAvg, Loose, Plain, Vague",
        ),
        ({"name": "mine:number"}, "unknown strategy in mine: number", "known: Breaks, FedAvg, Loose, Plain, Vague"),
        ({"name": "mine:Half"}, "the strategy mine:Half does not implement rule", None),
        (
            {"name": "mine:Loose"},
            "the strategy mine:Loose has options but is not a dataclass",
            "add @dataclass(frozen=True)",
        ),
        ({"name": "mine:Vague"}, "mine:Vague has needs = 'everything'", 'set it to "mean" or "updates"'),
        ({"name": "mine:Breaks", "rate": 1}, "unknown key strategy.rate", "known: none"),
        ({"name": "mine:Plain", "rate": 1}, "unknown key strategy.rate", "known: none"),
        (
            {"name": "mine:Plain"},
            "strategy Plain: Plain.__init__() missing 1 required positional argument: 'width'",
            "make it a dataclass whose fields are options",
        ),
        (
            {"name": "json:loads"},
            "json:loads is not a strategy, and the module has none",
            "derive a class from fl.strategies.Strategy",
        ),
        ({"name": "meridian"}, "unknown strategy meridian", "did you mean median?"),
    ],
)
def test_an_invalid_custom_strategy_is_refused_with_a_hint(folder, table, message, hint):
    with pytest.raises(ConfigError) as caught:
        create_aggregator(table, folder)
    assert (caught.value.message, caught.value.hint) == (message, hint and hint.format(folder=folder))


def test_the_hint_for_an_unknown_name_shows_the_custom_strategy_syntax():
    with pytest.raises(ConfigError) as caught:
        create_aggregator({"name": "xyz"})
    assert caught.value.hint.endswith("a custom strategy is written as my_module:MyStrategy")


def test_a_strategy_that_raises_fails_the_run_with_its_error(folder):
    config = run_config(2, strategy={"name": "mine:Breaks"})
    sites = SiteSimulator(federation(3))
    Journal.create(folder / "run", config.to_dict(), clock=sites.time.clock).close()
    with Journal(folder / "run", clock=sites.time.clock) as journal, pytest.raises(RunError) as caught:
        Engine(journal, config, sites, create_aggregator(config.strategy, folder)).run()
    assert caught.value.message == "round 1: strategy Breaks: KeyError: 'second_moment'"
    assert load_state(folder / "run").status == "failed"


def test_the_examples_clipping_bound_limits_the_updates_and_adapts(tmp_path):
    config = RunConfig.from_file(EXAMPLE / "variables.toml")
    config = dataclasses.replace(
        config,
        run=dataclasses.replace(config.run, rounds=2),
        training=dataclasses.replace(config.training, epochs=1, max_batches=2),
        strategy={**config.strategy, "initial_bound": 1e-3},
        journal=dataclasses.replace(config.journal, keep_updates=True),
    )
    simulate(config, tmp_path / "run", sites=2, search_path=EXAMPLE)

    for number, bound in ((1, 1e-3), (2, 1e-3 * np.exp(0.25))):
        with ArrayFile(spool.update_path(tmp_path / "run", number, "site-1")) as update:
            assert np.linalg.norm(update.vector_P[:-2]) == pytest.approx(bound, rel=1e-2)
