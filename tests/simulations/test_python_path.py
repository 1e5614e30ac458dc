"""``fl.simulate`` takes what a Python user has, returns a usable result, and shows the task's own exceptions."""

import dataclasses
import json
import pickle
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import fl
from fl import cli, disclosure, predict
from fl.aggregation.aggregator import Aggregator
from fl.errors import ConfigError, JournalError, RunError, TooFewSitesError
from tests.support.errors import raises_error

PRIVACY = {"epsilon": 8.0, "delta": 1e-5}
SETTINGS = {
    "sequential": {"engine.mode": "sequential"},
    "pool": {"engine.mode": "pool", "engine.workers": 2},
    "vectorised": {"engine.mode": "vectorised"},
    "secagg": {"secagg": {}},
    "secagg-pool": {"secagg": {}, "engine.mode": "pool", "engine.workers": 2},
    "private-batch": {"secagg": {}, "privacy": PRIVACY},
    "private-sites": {"secagg": {}, "privacy": PRIVACY, "engine.mode": "sequential"},
    "site-level-batch": {"secagg": {}, "privacy": PRIVACY | {"protects": "site"}},
    "site-level-sites": {"secagg": {}, "privacy": PRIVACY | {"protects": "site"}, "engine.mode": "sequential"},
}


def examples(seed):
    x = torch.randn(16, 2, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x.sum(1, keepdim=True))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sums(fl.Task):
    fault: str = ""
    only: str = ""

    def check(self, step, site=None):
        if step == self.fault and (not self.only or site.id == self.only):
            raise KeyError(f"wrong {step}")

    def model(self):
        self.check("model")
        return nn.Linear(2, 1)

    def train_data(self, site):
        self.check("data", site)
        return torch.load(site.data_dir / "x.pt") if self.fault == "directory" else examples(site.partition_id)

    def evaluation_data(self, site):
        self.check("evaluation", site)
        return examples(100 + site.partition_id)

    def loss(self, model, inputs, targets):
        self.check("loss")
        return mse_loss(model(inputs), targets)

    def record_metrics(self, outputs, targets):
        return {"accuracy": ((outputs - targets).abs() < 1).float().ravel()}

    def metrics(self, outputs, targets):
        self.check("metrics")
        return {"<mae>": (outputs - targets).abs().mean().item()}


def shown(step):
    return f"KeyError: 'wrong {step}' (at test_python_path.py:{Sums.check.__code__.co_firstlineno + 2}, in check)"


def run_file(directory):
    (path := directory / "run.toml").write_text(f'task.name = "{__name__}:Sums"\npopulation.sites = 3\n')
    return path


@pytest.mark.extended
def test_every_form_of_the_same_run_gives_the_same_model(tmp_path):
    path = run_file(tmp_path)
    scenario = fl.Scenario.from_file(path)
    forms = [Sums, Sums(), {"task": Sums()}, path, str(path), scenario.to_dict(), scenario, scenario.config]
    results = [fl.simulate(it, rounds=2, sites=4, overrides={"training.batch_size": 4}, exact=True) for it in forms]
    assert {(it.model_digest, it.committed_rounds, len(it.trained)) for it in results} == {
        (results[0].model_digest, 2, 4)
    }
    assert fl.simulate(Sums, rounds=2, sites=4, exact=True).model_digest != results[0].model_digest
    assert pickle.loads(pickle.dumps(results[0])) == results[0]


def test_the_result_has_the_metrics_history_model_and_export(tmp_path):
    result = fl.simulate(Sums, str(tmp_path), rounds=3)
    x, y = (torch.cat(parts) for parts in zip(*(examples(100 + it).tensors for it in range(3)), strict=True))
    outputs = result.model()(x).detach()
    assert result.metrics["loss"] == pytest.approx(mse_loss(outputs, y).item(), rel=1e-5)
    history = result.history()
    assert list(history.index) == [1, 2, 3]
    assert history.loss[3] == result.metrics["loss"] != history.training_loss[3]
    assert re.fullmatch(r"<SimulatedRun: completed, 3 rounds, 3 sites, .{10,60}>", repr(result))
    assert result._repr_html_().count("<svg") == 2
    assert "<mae>" not in result._repr_html_()
    predictor = predict.load(result.export(str(tmp_path / "sums.onnx"), example=x[0]).path)
    values = predictor.run(predictor.encode({"input": x.numpy()}))["value"]
    np.testing.assert_allclose(values.ravel(), outputs.ravel(), atol=1e-5)


def test_a_result_keeps_its_own_task_when_a_notebook_defines_another():
    def task(bias):
        train = {"ulm": examples(0), "graz": examples(1)}
        return fl.Task.from_datasets(model=lambda: nn.Linear(2, 1, bias), train=train, loss=mse_loss)

    first, second = (fl.simulate(task(it), rounds=1, overrides={"evaluation.sites_every": 0}) for it in (True, False))
    assert (len(first.model().state_dict()), len(second.model().state_dict())) == (2, 1)
    assert list(first.metrics) == ["training_loss"]
    with raises_error(ConfigError, "config", key="population.sites"):
        fl.simulate(task(True), sites=5)
    with pytest.raises(ConfigError, match="Linear"):
        fl.simulate(nn.Linear(2, 1))


def test_a_query_and_an_analysis_have_figures_and_no_rounds(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for site in range(3):
        Path(f"sites/s{site}").mkdir(parents=True)
        rows = "".join(f"{x},{2 * x + x % 2}\n" for x in range(100 * site, 100 * site + 100))
        Path(f"sites/s{site}/data.csv").write_text(f"x,y\n{rows}")
    fit = fl.simulate({"task": {"name": "glm", "family": "gaussian", "target": "y", "columns": ["x"]}}, data="sites")
    assert fit.metrics == fit.analysis_result().figures
    assert "<svg" not in fit._repr_html_()
    assert fit.export("fit.onnx").path.exists()
    task = {"name": "tabular", "target": "y", "columns": ["x"]}
    tables = {"task": task, "measure": {"question": "statistics"}, "population": {"data": "sites"}}
    query = fl.simulate(tables)
    assert query.metrics["sites"] == len(query.query_result()["sites"]) == 3
    for method in (fit.model, query.history):
        with pytest.raises(ConfigError, match="has no"):
            method()
    Path("query.json").write_text(json.dumps(tables))
    assert cli.run(["sim", "run", "query.json"]) == 0
    out = capsys.readouterr().out
    assert "mean_x" in out
    assert "rounds" not in out


@pytest.mark.extended
@pytest.mark.parametrize(
    ("setting", "step"), [(it, step) for it in SETTINGS for step in ("data", "loss")[: 1 if "private" in it else 2]]
)
def test_an_exception_at_every_site_ends_the_run_after_one_attempt(setting, step, tmp_path, caplog, monkeypatch):
    counts = []
    sum_metrics = Aggregator.sum_metrics

    def count(*args, attempt, **options):
        counts.append(attempt)
        return sum_metrics(*args, attempt=attempt, **options)

    monkeypatch.setattr(Aggregator, "sum_metrics", count)
    with pytest.raises(TooFewSitesError) as caught:
        fl.simulate(Sums(fault=step), tmp_path, rounds=2, sites=5, overrides=SETTINGS[setting])
    message = f"the task failed at every site; site-1: {shown(step)}"
    if setting.startswith("secagg") and step == "data":  # the rows are counted before round 1
        assert str(caught.value) == message
        assert counts == [1]
        assert "weight_cap" not in caught.value.hint
        assert not fl.load_state(tmp_path).round(1).opened
    else:
        assert str(caught.value) == f"round 1: {message}"
        assert len(fl.load_state(tmp_path).rounds[1].opened) == 1
    assert caplog.text.count("Traceback") == 1
    assert "worker.py" not in caplog.text
    assert "wrong" not in disclosure.redact_error(KeyError("wrong"))


@pytest.mark.parametrize("setting", ["pool", "secagg"])
def test_a_run_continues_without_the_one_site_that_raised(setting):
    result = fl.simulate(Sums(fault="data", only="site-2"), rounds=1, sites=6, overrides=SETTINGS[setting])
    assert result.never_trained == {"site-2": shown("data")}


@pytest.mark.parametrize("setting", ["sequential", "secagg"])
@pytest.mark.parametrize("step", ["model", "metrics", "evaluation"])
def test_an_exception_outside_training_is_shown(setting, step):
    try:
        text = fl.simulate(Sums(fault=step), rounds=2, overrides=SETTINGS[setting])._repr_html_().replace("&#x27;", "'")
    except RunError as err:
        text = str(err)
    assert shown(step) in text


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [({"faults.crash": 0.999}, "crash"), ({"round.quorum": 3, "task.only": "site-2"}, shown("data"))],
)
def test_an_attempt_is_repeated_unless_every_site_raised(overrides, reason):
    with pytest.raises(TooFewSitesError, match=f"3 attempts.*{re.escape(reason)}"):
        fl.simulate(Sums(fault="data"), rounds=1, overrides=overrides)


@pytest.mark.parametrize(
    ("options", "status", "expected"),
    [
        (["task.fault=directory"], 3, "population.data"),
        (["task.fault=model", "secagg={}", "privacy={epsilon=8.0, delta=1e-5}"], 1, shown("model")),
        (["task.fault=loss", "secagg={}", "privacy={epsilon=8.0, delta=1e-5}"], 1, shown("loss")),
    ],
)
def test_the_command_prints_the_exception_and_its_fix(options, status, expected, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("sums_task.py").write_text(f"from {__name__} import Sums\n")
    words = [f"--set={option}" for option in ["task.name=sums_task:Sums", *options]]
    assert cli.run(["sim", "run", str(run_file(tmp_path)), *words]) == status
    err = " ".join(capsys.readouterr().err.split())
    assert expected in err
    assert "resume" not in err


def test_reassigning_a_name_changes_neither_a_result_nor_a_stored_run(tmp_path):
    def simulate():
        task = fl.Task.from_datasets(lambda: nn.Sequential(nn.Linear(2, 1), last()), examples(0), loss=mse_loss)
        return fl.simulate(task, tmp_path, rounds=1, sites=2)

    last = nn.ReLU
    result = simulate()
    assert simulate().model_digest == result.model_digest
    last = nn.Tanh
    assert isinstance(result.model()[1], nn.ReLU)
    with pytest.raises(JournalError, match="stale: the task's code changed"):
        simulate()
    with pytest.raises(ConfigError, match="not defined in a module"):
        fl.SimulatedRun.in_directory(result, tmp_path).model()


@pytest.mark.parametrize(("setting", "kind"), [("private-batch", RunError), ("private-sites", TooFewSitesError)])
def test_a_wrong_width_under_privacy_has_the_error_class_of_a_failed_round(setting, kind):
    task = fl.Task.from_datasets(lambda: nn.Linear(3, 1), examples(0), loss=mse_loss)
    with pytest.raises(kind, match="cannot be multiplied") as caught:
        fl.simulate(task, overrides=SETTINGS[setting])
    assert type(caught.value) is kind
    assert "match the data" in caught.value.hint
