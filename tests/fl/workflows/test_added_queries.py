"""The queries before round 1 that a site may refuse: the row count for the weight cap, and the columns' moments."""

import dataclasses

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fl
from fl.errors import RunError, TaskError
from fl.tasks import create
from fl.worker import compute
from fl.workflows.training import Engine
from simulations.parity import prove
from tests.fl.workflows.test_data_policy import TASK, Federation
from tests.support.policies import closed, opened

SIZES = {"site-1": 80_000, "site-2": 10_000, "site-3": 10_000}
SCALING = {"scale": "all", "training_only": True, "optional": True}
REFUSING = opened("data.queries_per_day = 0")


class Mean(fl.Task, evaluate=True):
    """Only the largest site has the target 1."""

    def model(self):
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, 0.5)
        return model

    def train_data(self, site):
        size = SIZES[site.id]
        return torch.full((size, 1), float(site.partition_id)), torch.full((size, 1), float(site.id == "site-1"))

    def evaluation_data(self, site):
        return torch.full((3, 1), -1.0), torch.zeros(3, 1)

    def fit(self, model, data, training, seed):
        model.weight.data.lerp_(data[1].mean(), 0.5)
        return {"loss": 0.5}

    def evaluate(self, model, data):
        return {"loss": 0.5}


def mean_of(directory, rounds=1, **secagg):
    result = fl.simulate(Mean(), directory, sites=3, rounds=rounds, overrides={"secagg": secagg})
    moved = result.model().weight.item() - 0.5
    return 0.5 + moved / (1 - 0.5**rounds), " ".join(result.warnings)


@pytest.mark.extended
def test_a_counted_cap_gives_the_pooled_mean_also_in_later_rounds(tmp_path):
    assert mean_of(tmp_path / "fixed", weight_cap=10_000)[0] == pytest.approx(1 / 3, abs=1e-6)
    for rounds in (1, 2):
        assert mean_of(tmp_path / "counted", rounds) == (pytest.approx(0.8, abs=1e-6), "")


def test_a_run_is_refused_if_the_counted_cap_would_round_coarsely(tmp_path):
    with pytest.raises(RunError, match=r"secagg\.weight_cap is not set"):
        mean_of(tmp_path / "counted", profile="packed16")
    assert mean_of(tmp_path / "written", profile="packed16", weight_cap=80_000)[0] == pytest.approx(0.8, abs=1e-3)


@pytest.fixture
def federation(tmp_path):
    return Federation(tmp_path)


def refuse_at(federation, sites):
    for site in sites:
        (federation.secure[site].directory / "policy.toml").write_text(REFUSING)


def trained_sites(journal):
    assert "reply_failed" not in [record.event.kind for record in fl.read_journal(journal)]
    return "".join(fl.load_state(journal).round(1).closed.survivors)


def refuse_count(monkeypatch, sites):
    count = compute._rounded_weight

    def refuse_some(job):
        if job.site.id in sites:
            raise TaskError("the data cannot be counted", public=True)
        return count(job)

    monkeypatch.setattr(compute, "_rounded_weight", refuse_some)


def test_a_site_that_refuses_the_count_still_trains(federation, monkeypatch):
    refuse_count(monkeypatch, "a")
    state = federation.run(secure=True, secagg={})
    assert (state.initialised.weight_cap, state.warnings) == (3 * 128, [])
    assert trained_sites(federation.journal) == "abcd"


def test_a_count_that_fails_ends_the_run_with_the_key(federation, monkeypatch):
    refuse_count(monkeypatch, "ab")
    with pytest.raises(RunError, match=r"secagg\.weight_cap.*a: the data cannot be counted"):
        federation.run(secure=True, secagg={})


def test_the_count_neither_spends_a_query_nor_blocks_the_cohort_of_other_statistics(federation):
    federation.set_policy(opened("data.queries_per_day = 2"))  # the statistics, and the last model's evaluation
    assert federation.ask(secure=True)["rows"] == 400
    state = federation.run(at="abc", secure=True, secagg={}, data={"scale": "site"})
    assert not state.warnings
    assert federation.ask(secure=True)["rows"] == 400


def training_ages(federation, sites):
    options = {key: value for key, value in TASK.items() if key != "name"}
    unscaled = create("tabular", options | {"scale": {"age": [65, 1]}})
    datasets = [unscaled.train_data(fl.Site(site, federation.directories[site])) for site in sites]
    return np.concatenate([dataset.tensors[0][:, 0].double().numpy() + 65 for dataset in datasets])


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize(("refusing", "answering"), [("", "abcd"), ("a", "bcd")])
def test_the_scale_comes_from_the_training_rows_of_the_sites_that_answer(federation, secure, refusing, answering):
    refuse_at(federation, refusing)
    state = federation.run(secure=secure, data=SCALING, round={"wait_s": 0.1})
    ages = training_ages(federation, answering)
    assert state.measured.num_examples == len(ages) < 100 * len(answering)
    assert state.measured.agreed["scale"]["age"] == pytest.approx([ages.mean(), ages.std(ddof=1)])
    assert any("omit some" in text for text in state.warnings) == bool(refusing)
    assert trained_sites(federation.journal) == "abcd"


@pytest.mark.guarantee
@pytest.mark.parametrize("policy", [closed, opened])
def test_training_moments_are_refused_if_their_difference_from_all_rows_covers_too_few(federation, policy):
    federation.set_policy(policy("data.min_rows = 40"))
    with pytest.raises(RunError, match=r"cannot be scaled.*evaluation set") as caught:
        federation.run(data=SCALING)
    assert caught.value.key == "task.scale"
    state = fl.load_state(federation.journal)
    assert (state.measured, state.initialised) == (None, None)


def test_a_replay_does_not_repeat_a_query_that_the_sites_declined(federation, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:  # as in a stored run that went on without the statistics
        patch.setattr(Engine, "_data_statistics", lambda engine: {})
        assert federation.run(data=SCALING).measured is None
    (tmp_path / "copies").mkdir()
    for site, directory in federation.directories.items():
        (tmp_path / "copies" / site).symlink_to(directory)
    assert prove(federation.journal, tmp_path / "replay", data=tmp_path / "copies").first_divergent_round is None


def readings(site, part="training"):
    generator = np.random.default_rng([site.partition_id, len(part)])
    return pd.DataFrame({"temperature": generator.normal(80, 3, 60), "pressure": generator.normal(1e5, 900, 60)})


@dataclasses.dataclass(frozen=True)
class Sensors(fl.Task):
    scale: dict[str, tuple[float, ...]] = dataclasses.field(default_factory=dict)

    def survey(self, site):
        return fl.Survey.from_columns(readings(site))

    def model(self):
        return nn.Linear(2, 2)

    def train_data(self, site, part="training"):
        frame = readings(site, part)
        targets = (frame.temperature > 80).to_numpy(np.int64)
        for name, (mean, deviation) in self.scale.items():
            frame[name] = (frame[name] - mean) / deviation
        return frame.to_numpy(np.float32), targets

    def evaluation_data(self, site):
        return self.train_data(site, "evaluation")


def test_a_custom_task_gets_the_masked_means_and_deviations_of_all_sites(tmp_path):
    overrides = {"data.scale": "all", "secagg": {}, "training.learning_rate": 0.5}
    result = fl.simulate(Sensors(), tmp_path, sites=3, rounds=4, overrides=overrides)
    pooled = pd.concat(readings(fl.Site("any", None, number, 3)) for number in range(3))
    expected = {name: pytest.approx([column.mean(), column.std()]) for name, column in pooled.items()}
    assert result.measured.agreed == {"scale": expected}
    assert result.metrics["accuracy"] > 0.9
    assert not result.warnings


def test_scaling_a_task_without_columns_gives_a_warning(tmp_path):
    frame = readings(fl.Site("a")).assign(fault=np.arange(60) % 2)
    task = fl.Task.from_datasets(lambda: nn.Linear(2, 2), frame, target="fault")
    result = fl.simulate(task, tmp_path, sites=2, rounds=1, overrides={"data.scale": "all"})
    assert any("data.scale has no effect" in text for text in result.warnings)


def test_a_survey_names_a_column_of_text_without_its_values():
    with pytest.raises(TaskError, match="column ward") as raised:
        fl.Survey.from_columns({"ward": ["Okafor"]})
    assert "Okafor" not in f"{raised.value.public} {raised.value.__context__}"
