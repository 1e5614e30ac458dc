"""Engine × task feature: every mode computes the sequential model, or refuses and names the reason.

Each case runs on a freshly executed module, so that its Python-side state starts anew.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import re
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any, get_args

import numpy as np
import pytest
import torch

from fl.arrays import F32, vector_of
from fl.errors import ConfigError
from fl.journal.event_log import load_state
from fl.tasks import TrainingConfig
from simulations import Scenario, simulate
from simulations.engine.choose import FILE, choose
from simulations.engine.config import EngineConfig, Mode
from simulations.engine.executors import ExecutorFactory, Plan
from simulations.engine.vectorised.support import global_hooks
from simulations.engine.work import Model, SimulatedJob
from tests.support import made_up

TRAINING = TrainingConfig(epochs=2, batch_size=3, weight_decay=1e-4, device="cpu")
ROUNDS = 3

HEAD = """
import dataclasses, functools, itertools, pathlib, random
import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Subset, TensorDataset
from tests.support.made_up import MadeUp

def change(model): pass
def scale(model): return 1
def make(): return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Sequential(nn.Linear(8, 3)))
def shift(site): return 0

@dataclasses.dataclass(frozen=True)
class Base(MadeUp):
    sizes: tuple = (9, 12, 5, 12, 10)

    def model(self):
        change(model := make())
        return model

    def train_data(self, site):
        inputs, targets = super().train_data(site).tensors
        return TensorDataset(inputs + shift(site), targets)

    def evaluation_data(self, site):
        inputs, targets = MadeUp.train_data(self, site).tensors
        return TensorDataset(-inputs, targets)

class Scaled(Base):
    def loss(self, model, inputs, targets):
        return cross_entropy(model(inputs) * scale(model), targets)

Case = Base
"""


@dataclasses.dataclass(frozen=True)
class Feature:
    """Code that follows ``HEAD``, and the reason why it rules out the vectorised engine, if it does."""

    code: str
    reason: str = ""
    has_state: bool = False


def changing(statement: str, reason: str) -> Feature:
    return Feature(f"def change(model): {statement}", reason)


def stateful(code: str, reason: str) -> Feature:
    return Feature(f"{dedent(code)}\nCase = Scaled", reason, has_state=True)


MODULE = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 3)
        {}
    def forward(self, x):
        {}
make = Net
"""

FEATURES = {
    "plain": Feature(""),
    "custom module": Feature(MODULE.format("", "return self.layer(x).tanh() * np.sqrt(2)")),
    "custom loss": Feature("def scale(model): return 2\nCase = Scaled"),
    "subclass of Sequential": Feature("""
        class Halved(nn.Sequential):
            def forward(self, x): return super().forward(x / 2)
        def make(): return Halved(nn.Linear(6, 3))
    """),
    "subclass of Linear": Feature("""
        class Masked(nn.Linear):
            def forward(self, x): return nn.functional.linear(x, self.weight * (torch.arange(6) < 2), self.bias)
        def make(): return nn.Sequential(Masked(6, 3))
    """),
    "softmax across the batch": Feature("def make(): return nn.Sequential(nn.Linear(6, 3), nn.Softmax(0))"),
    "data that seeds itself": Feature("def shift(site): np.random.seed(site.partition_id); return np.random.rand()"),
    "cached data": Feature("@functools.cache\ndef shift(site): return torch.ones(6) * site.partition_id"),
    "data loaded on first use": Feature("""
        DATA = None
        def shift(site):
            global DATA
            if DATA is None: DATA = torch.ones(6)
            return DATA
    """),
    "gradient hook": changing("model[0].weight.register_hook(lambda g: g * 0)", "0.weight has a gradient hook"),
    "accumulation hook": changing(
        "model[0].bias.register_post_accumulate_grad_hook(lambda p: p.grad.zero_() is None or None)", "gradient hook"
    ),
    "hook on the model": changing("model.register_forward_pre_hook(lambda _, x: x[0] / 4)", r"the model .* has a hook"),
    "hook on a block": changing("model[2].register_forward_hook(lambda *x: x[2] / 4)", r"2 \(Sequential\) has a hook"),
    "backward hook": changing("model[2][0].register_full_backward_pre_hook(lambda _, g: (g[0] / 4,))", "has a hook"),
    "global hook": Feature("nn.modules.module.register_module_forward_hook(lambda *x: x[2] / 2)", "global module hook"),
    "hook added in the loss": Feature(
        """
        def scale(model):
            if model[0].bias.requires_grad: model[0].bias.register_hook(lambda g: g * 0.99999)
            return 1
        Case = Scaled
        """,
        "calls register_hook",
    ),
    "parametrisation": changing("nn.utils.parametrizations.weight_norm(model[0])", "has a parametrisation"),
    "patched forward": changing("model[1].forward = torch.tanh", "has its method forward replaced"),
    "loss on the instance": Feature(
        """
        class Case(Base):
            def __init__(self):
                super().__init__()
                object.__setattr__(self, "loss", lambda model, x, y: cross_entropy(model(x) * 2, y))
        """
    ),
    "custom optimiser": Feature(
        """
        from fl.tasks.trainer.optimisers import Adam
        class Case(Base):
            def optimiser(self, parameters, training): return Adam(parameters, training)
        """,
        "a custom optimiser",
    ),
    "unused parameter": Feature(
        MODULE.format("self.spare = nn.Linear(6, 3)", "return self.layer(x)"), "spare.weight gets no gradient"
    ),
    "random attribute": Feature(MODULE.format("self.mask = torch.rand(6)", "return self.layer(x * self.mask)")),
    "unsent buffers": Feature(
        MODULE.format(
            "self.register_buffer('b', torch.rand(6), False); self.register_buffer('at', torch.randperm(6))",
            "return self.layer(x[:, self.at] * self.b)",
        )
    ),
    "tied storage": changing("model[2][0].bias.data = model[0].bias.data[:3]", "layers share parameters"),
    "parameter in a list, with a small effect": Feature(
        MODULE.format("self.kept = [self.layer.bias]", "return self.layer(x) + 1e-5 * self.kept[0]"),
        "model.kept refers to the parameter layer.bias",
    ),
    "batch axis counted from the end": Feature(
        "def make(): return nn.Sequential(nn.Linear(6, 3), nn.Softmax(-2))", "works across the examples"
    ),
    "second call of the model": Feature("""
        class Case(Base):
            def loss(self, model, x, y): return cross_entropy(model(x), y) + 0.01 * model(-x).square().mean()
    """),
    "stated weight": Feature("class Case(Base, site_weight=True):\n def site_weight(self, data): return 7", "weights"),
    "subclass of TensorDataset": Feature(
        """
        class Flipped(TensorDataset):
            def __getitem__(self, i): return self.tensors[0][i].flip(0), self.tensors[1][i]
        class Case(Base):
            def train_data(self, site): return Flipped(*super().train_data(site).tensors)
        """,
        "a Flipped",
    ),
    "subclass of Tensor": Feature(
        "class Image(torch.Tensor): pass\ndef shift(site): return torch.zeros(6).as_subclass(Image)", "not plain"
    ),
    "cached random data": Feature("""
        @functools.cache
        def noise(name): return torch.randn(6)
        def shift(site): return noise(site.id)
    """),
    "step counter with a late effect": Feature(
        MODULE.format("self.steps = 0", "self.steps += 1; return self.layer(x) * (1 if self.steps < 7 else 3)"),
        "changes model.steps",
    ),
    "NumPy in the loss": Feature("def scale(model): return np.random.rand()\nCase = Scaled", "generator of NumPy"),
    "rare random event": Feature(
        "def scale(model): return 1 + (random.random() < 0.02)\nCase = Scaled", "generator of Python"
    ),
    "random augmentation": Feature(
        "def shift(site): return torch.randn(6)", "train_data draws different random numbers"
    ),
    "data that changes with the round": Feature("def shift(site): return site.round == 3", "depends on site.round"),
    "the round, with errors ignored": Feature(
        "def shift(site):\n try: return site.round // 3\n except Exception: return 0", "depends on site.round"
    ),
    "the current site under an alias": Feature(
        """
        from fl.tasks import current_site as here
        def scale(model):
            try: return 1 + here().round // 3
            except Exception: return 1
        Case = Scaled
        """,
        "calls current_site",
    ),
    "custom dataset": Feature(
        "class Case(Base):\n def train_data(self, site): return Subset(super().train_data(site), range(5))", "a Subset"
    ),
    "global counter": stateful(
        """
        STEPS = 0
        def scale(model):
            global STEPS
            STEPS += 1
            return 1 + STEPS // 50
        """,
        "case.STEPS",
    ),
    "class attribute": stateful(
        "Base.steps = 0\ndef scale(model): Base.steps += 1; return 1 + Base.steps // 50", "Base.steps"
    ),
    "closure": stateful(
        "def counter(seen): return lambda model: seen.append(1) or 1 + len(seen) // 50\nscale = counter([])", "seen"
    ),
    "array": stateful("N = np.zeros(5000)\ndef scale(model): N[1] += 1; return 1 + float(N[1]) // 50", "case.N"),
    "tensor": stateful("N = torch.zeros(1)\ndef scale(model): N.data += 1; return 1 + N.item() // 50", "case.N"),
    "generator": stateful("RNG = np.random.default_rng(0)\ndef scale(model): return RNG.random()", "case.RNG"),
    "iterator": stateful("STEPS = itertools.count()\ndef scale(model): return 1 + next(STEPS) // 50", "case.STEPS"),
    "value in a cache": stateful(
        "@functools.cache\ndef seen(): return []\ndef scale(model): seen().append(1); return 1 + len(seen()) // 50",
        r"seen\(\)",
    ),
    "rounds counted by site": stateful(
        "SEEN = {}\ndef shift(site): SEEN[site.id] = SEEN.get(site.id, 0) + 1; return SEEN[site.id] // 3", "case.SEEN"
    ),
    "instance attribute in metrics": Feature(
        """
        @dataclasses.dataclass(frozen=True)
        class Case(Base):
            seen: list = dataclasses.field(default_factory=list)
            def metrics(self, outputs, targets):
                self.seen.append(1)
                return {"calls": len(self.seen)}
        """,
        "task.seen",
        has_state=True,
    ),
}


@pytest.fixture
def load() -> Iterator[Callable[[str], Any]]:
    """Executes a case's code as the module ``case``."""

    def clear() -> None:
        sys.modules.pop("case", None)
        for hooks in global_hooks().values():
            hooks.clear()

    def execute(code: str) -> Any:
        clear()
        module = sys.modules["case"] = types.ModuleType("case")
        exec(HEAD + dedent(code), vars(module))
        return module

    yield execute
    clear()


def train(module: Any, config: EngineConfig, *, before_round: Callable[[int], Any] = lambda _: None) -> Any:
    """Federated averaging for some rounds: the model, all metrics, and the choice."""
    task = module.Case()
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    ways = ExecutorFactory(task, TRAINING, made_up.alone(task, TRAINING), model.layout)
    executor, choice = choose(config, ways, jobs, model, left=10**9, exact=False)
    metrics: list[float] = []
    try:
        for number in range(1, ROUNDS + 1):
            request = dataclasses.replace(
                jobs[0].request, round=number, seed=number, options=before_round(number) or {}
            )
            replies = made_up.kept(executor.execute([SimulatedJob(job.site, request) for job in jobs], model))
            mean_P: F32 = np.mean([made_up.vector(reply) for reply in replies], axis=0)
            model = Model(model.layout, model.vector_P + mean_P)
            metrics += [reply.metrics[name] for reply in replies for name in sorted(reply.metrics)]
    finally:
        executor.close()
    return vector_of(model.arrays()), metrics, choice


def engine(mode: Mode, **options: Any) -> EngineConfig:
    return EngineConfig(mode=mode, **{"workers": 2 if mode == "pool" else 1, "compile": False, **options})


def assert_same(found: Any, expected: Any) -> None:
    np.testing.assert_allclose(found[0], expected[0], atol=1e-5 if found[2].plan.is_vectorised else 0, rtol=0)
    assert found[1] == pytest.approx(expected[1], abs=1e-4)


FAST = [mode for mode in get_args(Mode) if mode != "sequential"]


@pytest.fixture(scope="module")
def sequential_results():
    """The reference for each feature, which the tests of all engines share."""
    return {}


@pytest.mark.parametrize("mode", [pytest.param(it, marks=pytest.mark.extended) if it == "pool" else it for it in FAST])
@pytest.mark.parametrize("name", FEATURES)
def test_an_engine_computes_the_sequential_model_or_refuses(name, mode, load, caplog, sequential_results):
    feature = FEATURES[name]
    if name not in sequential_results:
        sequential_results[name] = train(load(feature.code), engine("sequential"))
    expected = sequential_results[name]
    if mode == "vectorised" and feature.reason:
        with pytest.raises(ConfigError, match=f"engine.mode is vectorised, which cannot .*{feature.reason}"):
            train(load(feature.code), engine(mode))
        return
    with caplog.at_level(logging.INFO, "simulations.engine"):
        found = train(load(feature.code), engine(mode))
    assert_same(found, expected)
    if feature.has_state or (mode == "auto" and feature.reason):
        assert found[2].plan == Plan()
        assert re.search(f"engine: sequential: .*{feature.reason}", caplog.text)
    elif mode != "auto":
        assert found[2].plan.mode == mode
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("config", [engine("pool"), engine("vectorised"), engine("vectorised", workers=2, width=2)])
def test_state_that_another_part_of_the_run_changes_later_is_followed(config: Any, load: Any, caplog: Any) -> None:
    code = "IS_LATE = False\ndef shift(site): return float(IS_LATE)"

    def run(config: EngineConfig) -> Any:
        module = load(code)
        return train(module, config, before_round=lambda number: setattr(module, "IS_LATE", number > 1))

    assert_same(run(config), run(engine("sequential")))
    assert "engine: sequential from round 2, because the task keeps Python-side state in case.IS_LATE" in caplog.text


@pytest.mark.parametrize("config", [engine("pool"), engine("vectorised", width=1)])
def test_state_that_only_one_site_changes_is_followed(config: Any, load: Any, caplog: Any) -> None:
    code = "SEEN = []\ndef shift(site): SEEN.extend([1] * (site.id == 'site-4')); return len(SEEN)"
    found = train(load(code), config)
    assert found[2].plan.mode == config.mode
    assert_same(found, train(load(code), engine("sequential")))
    assert "engine: sequential from round 1, because the task keeps Python-side state in case.SEEN" in caplog.text


@pytest.mark.parametrize(
    "code",
    [
        "def shift(site): return torch.randn(6) if site.id == 'site-4' else 0",
        "class Case(Base):\n def loss(self, model, x, y):\n"
        "  return cross_entropy(model(x) * (np.random.rand() if len(x) == 1 else 1), y)",
    ],
    ids=["data of one site", "loss of a last batch"],
)
def test_randomness_that_the_comparison_does_not_reach_is_trained_sequentially(
    code: str, load: Any, caplog: Any
) -> None:
    found = train(load(code), engine("vectorised", width=1))
    assert found[2].plan.is_vectorised
    assert_same(found, train(load(code), engine("sequential")))
    assert "cannot vectorise" in caplog.text


@pytest.mark.parametrize("options", [{"optimiser": "adam"}, {"max_gradient_norm": 0.1}, {"precision": "bfloat16"}])
def test_settings_that_a_strategy_sends_later_reach_the_native_function(options: Any, load: Any) -> None:
    later = {2: options}.get
    found = train(load(""), engine("vectorised", compile=True), before_round=later)
    assert found[2].plan.is_compiled
    assert_same(found, train(load(""), engine("sequential"), before_round=later))


def test_a_metric_that_is_not_a_mean_has_the_sequential_value(load: Any) -> None:
    code = "class Case(Base):\n def metrics(self, outputs, targets): return {'top': outputs.max().item()}"
    assert_same(train(load(code), engine("vectorised")), train(load(code), engine("sequential")))


def test_a_patched_function_of_torch_fails_the_comparison(load: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.nn.functional, "relu", lambda x, inplace: x.tanh())
    with pytest.raises(ConfigError, match="its update differs from the sequential engine's"):
        train(load(""), engine("vectorised"))


def test_no_trial_runs_a_task_that_writes_files(load: Any, tmp_path: Path) -> None:
    path = tmp_path / "reads"
    code = f"def shift(site):\n with open({str(path)!r}, 'a') as file: file.write('.')\n return 0"
    assert "may keep state in files" in train(load(code), engine("auto"))[2].why
    assert len(path.read_text()) == ROUNDS * 5


def test_state_in_a_module_that_a_method_imports_is_restored(load: Any, tmp_path: Path, monkeypatch: Any) -> None:
    (tmp_path / "site_counters.py").write_text("reads = 0")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        train(load("def shift(site): import site_counters; site_counters.reads += 1; return 0"), engine("auto"))
        assert sys.modules["site_counters"].reads == ROUNDS * 5
    finally:
        sys.modules.pop("site_counters", None)


def test_every_engine_reports_the_same_data_warnings_and_fingerprints(tmp_path: Path) -> None:
    (tmp_path / "warning_task.py").write_text(
        HEAD
        + dedent("""
        from fl.data import data_warnings, identities
        from fl.tasks import shards
        class Case(Base):
            def train_data(self, site):
                data_warnings.warn("age is -999", public="age has a sentinel value")
                by_content = dataclasses.replace(identities.of_keys(np.arange(20)), kind="content")
                shards.divide(20, site, "training", keys=lambda: by_content)
                return super().train_data(site)
        """)
    )
    for site in "ab":
        (tmp_path / "data" / site).mkdir(parents=True)
    states = []
    for mode in ("sequential", "pool", "vectorised"):
        tables = {
            "task": {"name": "warning_task:Case"},
            "run": {"rounds": 1},
            "evaluation": {"sites_every": 0},
            "population": {"data": str(tmp_path / "data")},
            "engine": {"mode": mode, "workers": 1 + (mode == "pool"), "compile": False},
        }
        simulate(Scenario.from_dict(tables), tmp_path / mode, search_path=tmp_path)
        assert json.loads((tmp_path / mode / FILE).read_text())["mode"] == mode
        states.append(load_state(tmp_path / mode))
    for state in states:
        assert state.data_warnings == {site: ["age has a sentinel value"] for site in "ab"}
        assert state.fingerprints == states[0].fingerprints != {}
