"""Private runs on a table: the default settings, class weights, the noised AUROC and the calibration warning."""

import dataclasses
import json
import math

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch.utils.data import TensorDataset

from fl.aggregation.private import terms_of
from fl.config import to_dict
from fl.errors import TaskError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_config
from fl.metrics.risk_scores import TOO_NOISY
from fl.protocol import private_sum
from fl.runfile import MeasureSection, RunConfig
from fl.tasks.base import Site
from fl.tasks.builtin.digits import Digits
from fl.tasks.per_example.records import Records
from fl.tasks.per_example.sums import CLIP_NORM
from fl.tasks.trainer.loop import initial_arrays
from fl.tasks.trainer.parameters import load_model
from fl.worker.privacy import sum_records
from fl.workflows.analytics import RESULT
from fl.workflows.private_evaluation import noised_scores
from fl.workflows.training import Engine
from simulations import simulate
from simulations.engine.worker_spec import create_task
from tests.fl.workflows.test_private import Sites

pytestmark = pytest.mark.guarantee

WEIGHTED = {"training": {"class_weights": [1.0, 9.0]}, "evaluation": {"metrics": ["auroc"]}}


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    """The ``[task]`` of 4,000 synthetic patients, a quarter of them ill, and 2,000 more at the centre."""
    random, folder = np.random.default_rng(1), tmp_path_factory.mktemp("table")
    age, crp = random.normal(65, 10, 6000).round(), random.normal(20, 5, 6000).round(1)
    is_ill = random.logistic(size=6000) < (age - 65) / 6 + (crp - 20) / 5 - 1.5
    rows = pd.DataFrame({"age": age, "crp": crp, "ill": np.where(is_ill, "yes", "no")})
    rows[:4000].to_csv(folder / "all.csv", index=False)
    rows[4000:].to_csv(folder / "held_out.csv", index=False)
    return {
        "name": "tabular",
        "target": "ill",
        "classes": ["no", "yes"],
        "columns": ["age", "crp"],
        "scale": {"age": [65, 10], "crp": [20, 5]},
        "path": str(folder / "all.csv"),
        "centre": str(folder / "held_out.csv"),
    }


def config(task, rounds=None, mode="distributed", epsilon=4.0, **tables):
    tables |= {"run": {"rounds": rounds}} if rounds else {}
    tables |= {"secagg": {}} if mode == "distributed" else {}
    privacy = {"epsilon": epsilon, "mode": mode}
    if "learning_rate" in tables.get("training", {}):
        tables, privacy = {"strategy": {"name": "fedavg"}, **tables}, {"clip": 0.5, **privacy}
    return RunConfig.from_dict({"task": task, "privacy": privacy, **tables})


def scores_at_centre(what, directory):
    task = create_task(what, None)
    inputs, labels = task.centre_data().tensors
    logits = load_model(task, model_path(directory, what.run.rounds))(inputs).detach()
    return (logits[:, 1] - logits[:, 0]).numpy(), labels.numpy()


def summed(what, inputs, labels, owners=None):
    """Return a site's gradient sum and metric elements, with the same records for training and for evaluation."""
    task, terms = create_task(what, None), terms_of(what)
    records = Records(TensorDataset(inputs, labels), np.arange(len(labels)) if owners is None else owners)
    vector = sum_records(task, initial_arrays(task, 1), Site("a"), what.training, terms, (records, records), 1).vector_P
    return np.split(vector, [-terms.metric_elements])


def test_class_weights_scale_each_clipped_gradient(table):
    what = config(table, **WEIGHTED)
    inputs, labels = 9 * torch.randn(6, 2, generator=torch.manual_seed(1)), torch.tensor([0, 1, 0, 0, 1, 0])
    task, wanted = create_task(what, None), 0
    model = load_model(task, initial_arrays(task, 1))
    for row, label in zip(inputs, labels, strict=True):
        loss = torch.nn.functional.cross_entropy(model(row[None]), label[None])
        gradient = torch.cat([part.flatten() for part in torch.autograd.grad(loss, list(model.parameters()))])
        wanted += gradient / max(gradient.norm(), what.privacy.clip) * (1 if label else 1 / 9)
    np.testing.assert_allclose(summed(what, inputs, labels)[0], CLIP_NORM * wanted, atol=1e-5)


@pytest.mark.parametrize("rows", [1, 5])
@pytest.mark.parametrize(("value", "label"), [(1e3, 0), (1e3, 1), (-1e3, 1), (math.nan, 1), (1, 7), (1, -100)])
def test_no_record_or_patient_changes_the_weighted_sum_or_the_histogram_by_more_than_1(table, value, label, rows):
    what = config(table, **WEIGHTED)
    gradients, metrics = summed(
        what, torch.full((rows, 2), float(value)), torch.full((rows,), label), np.zeros(rows, int)
    )
    assert max(np.linalg.norm(gradients), np.linalg.norm(metrics)) <= 1
    is_valid = label in (0, 1) and not math.isnan(value)
    assert metrics[2:].sum() == pytest.approx(is_valid / math.sqrt(2), abs=1e-5)


@pytest.mark.parametrize(
    ("terms", "message"), [({"class_weights": (1, 9)}, "the model has 10"), ({"score_bins": 16}, "needs two classes")]
)
def test_a_site_refuses_weights_or_scores_that_do_not_fit_its_model(table, terms, message):
    what, task = config(table), Digits(network="linear")
    records = Records(TensorDataset(torch.zeros(1, 1, 8, 8), torch.tensor([3])), np.arange(1))
    terms = dataclasses.replace(terms_of(what), **terms)
    with pytest.raises(TaskError, match=message):
        sum_records(task, initial_arrays(task, 1), Site("a"), what.training, terms, (records, records), 1)


def test_only_runs_with_weights_or_auroc_have_those_keys_in_their_terms(table):
    released = {"epsilon", "delta", "answers", "mode", "clip", "limits", "max_dropouts", "protects"}
    assert to_dict(terms_of(config(table))).keys() == released
    assert to_dict(terms_of(config(table, **WEIGHTED))).keys() == released | {"class_weights", "score_bins"}


class TableSites(Sites):
    """Sites with real keys, ledgers and secret noise."""

    def __init__(self, directory, what):
        super().__init__(directory)
        task = create_task(what, None)
        self.workers = {name: dataclasses.replace(it, task=task) for name, it in self.workers.items()}


def run(directory, sites, what):
    is_new = not directory.exists()
    with Journal.create(directory, what.to_dict(), durable=False) if is_new else Journal(directory) as journal:
        what = RunConfig.from_dict(load_config(directory))
        return Engine(journal, what, sites, create_aggregator(what.strategy, None), credentials=sites.credentials).run()


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_real_sites_count_scores_within_the_budget_of_the_run(tmp_path, table, mode):
    what = config(table, 2, mode, **WEIGHTED)
    sites = TableSites(tmp_path, what)
    state = run(tmp_path / "run", sites, what)
    assert state.rounds[1].evaluated["sites"].metrics.keys() == {"clipped_loss", "accuracy", "auroc"}
    scores = noised_scores(what, terms_of(what), state, 2)
    evaluated = 4000 - state.rounds[2].committed.num_examples
    assert scores.negatives_K.sum() + scores.positives_K.sum() == pytest.approx(
        evaluated, abs=6 * scores.noise * 32**0.5
    )
    for site in sites.workers:
        (spending,) = sites.ledger(site).read().runs.values()
        assert spending.answers == 2
    assert state.rounds[2].committed.metrics["epsilon"] <= 4


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_the_batched_simulator_and_the_site_code_agree_and_add_the_stated_noise_to_the_histogram(tmp_path, table, mode):
    """192 counts estimate the standard deviation to 5 %, so a 25 % bound fails for one seed in a million."""
    # With so small a step the model stays the same, so every round has the same exact histogram.
    what = config(table, 6, mode, **WEIGHTED | {"training": {"class_weights": [1, 9], "learning_rate": 1e-9}})
    terms = terms_of(what)

    def histograms(name, **how):
        state = simulate(what, tmp_path / name, sites=4, **how)
        replies = [[it.sum] if it.sum else it.landed.values() for it in map(state.round, range(1, 7))]
        counts = [sum(private_sum.score_histogram(terms, reply.metrics) for reply in each) for each in replies]
        return np.array(counts), noised_scores(what, terms, state, 1).noise

    without, stated = histograms("without", noise=False)
    assert stated == pytest.approx(terms.cost.noise_multiplier * math.sqrt(2 * (2 if mode == "distributed" else 4)))
    for exact in (False, True):
        found, _ = histograms(str(exact), exact=exact)
        assert np.sqrt(np.mean((found - without) ** 2)) == pytest.approx(stated, rel=0.25)


def test_a_resumed_run_gives_the_same_model_auroc_and_warnings(tmp_path, table):
    what = config(table, 8, **WEIGHTED)

    def interrupt(progress):
        if progress.round == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(what, tmp_path / "resumed", sites=4, progress=interrupt)
    resumed, whole = (simulate(what, tmp_path / name, sites=4) for name in ("resumed", "whole"))
    assert (resumed.model_digest, resumed.warnings) == (whole.model_digest, whole.warnings)
    assert resumed.rounds[7].evaluated["sites"].metrics == whole.rounds[7].evaluated["sites"].metrics
    assert 0.5 < whole.rounds[7].evaluated["sites"].metrics["auroc"] <= 1


def test_an_auroc_that_the_noise_hides_is_undefined_and_the_run_is_not_reported_as_diverged(tmp_path, table):
    state = simulate(config(table, 2, epsilon=0.02, evaluation={"metrics": ["auroc"]}), tmp_path / "run", sites=4)
    assert state.rounds[1].evaluated["sites"].undefined == {"auroc": TOO_NOISY}
    assert not state.not_finite


def test_a_private_evaluation_of_the_model_reports_its_auroc_with_the_noise(tmp_path, table):
    what = config(table, 5, evaluation={"metrics": ["auroc"]})
    simulate(what, tmp_path / "run", sites=4)
    measure = MeasureSection(question="evaluation", models=(str(model_path(tmp_path / "run", 5)),))
    privacy = dataclasses.replace(what.privacy, question_epsilon=4.0)
    simulate(dataclasses.replace(what, measure=measure, privacy=privacy), tmp_path / "query", sites=4)
    (found,) = json.loads((tmp_path / "query" / RESULT).read_text())["models"]
    scores, labels = scores_at_centre(what, tmp_path / "run")
    assert found["metrics"].keys() == found["noise"].keys() == {"clipped_loss", "accuracy", "auroc"}
    assert found["metrics"]["auroc"] == pytest.approx(roc_auc_score(labels, scores), abs=0.1)
    assert found["metrics"]["accuracy"] == pytest.approx(np.mean((scores > 0) == labels), abs=0.05)
    assert 0.005 < found["noise"]["auroc"] < 0.05


def test_a_table_is_learned_with_only_epsilon_set(tmp_path, table):
    what = config(table)
    state = simulate(what, tmp_path / "run", sites=4)
    scores, labels = scores_at_centre(what, tmp_path / "run")
    assert np.mean((scores > 0) == labels) > 0.78 > max(labels.mean(), 1 - labels.mean()) + 0.04
    rows = pd.read_csv(table["centre"])
    best = roc_auc_score(labels, rows.age / 6 + rows.crp / 5)  # the model that generated the labels
    assert roc_auc_score(labels, scores) > best - 0.02
    assert state.rounds[100].committed.metrics["epsilon"] <= 4


def test_class_weights_find_more_cases_and_the_noised_scores_show_the_auroc_and_the_bad_calibration(tmp_path, table):
    what = config(table, **WEIGHTED)
    state = simulate(what, tmp_path / "run", sites=4)
    scores, labels = scores_at_centre(what, tmp_path / "run")
    assert np.mean(scores[labels == 1] > 0) > 0.9
    assert state.rounds[99].evaluated["sites"].metrics["auroc"] == pytest.approx(
        roc_auc_score(labels, scores), abs=0.08
    )
    assert any("badly calibrated: on the sites' noised scores" in warning for warning in state.warnings)


@pytest.mark.parametrize(("clip", "is_warned"), [(0.01, True), (8, False)])
def test_the_centre_detects_the_overconfidence_that_a_small_clipping_norm_causes(tmp_path, table, clip, is_warned):
    tables = {"strategy": {"name": "fedavg"}, "training": {"learning_rate": 20}, "evaluation": {"centre_every": 15}}
    what = config({**table, "hidden": []}, 15, **tables)
    what = dataclasses.replace(what, privacy=dataclasses.replace(what.privacy, clip=clip))
    state = simulate(what, tmp_path / "run", sites=4)
    assert any("badly calibrated: on the centre's data" in warning for warning in state.warnings) == is_warned


def test_a_regression_is_learned_with_only_epsilon_and_rounds_set(tmp_path):
    random = np.random.default_rng(1)
    inputs = random.normal(size=1000)
    pd.DataFrame({"x": inputs, "y": inputs + random.normal(0, 0.3, 1000)}).to_csv(
        file := tmp_path / "t.csv", index=False
    )
    task = {"name": "tabular", "target": "y", "columns": ["x"], "scale": {"x": [0, 1]}, "path": str(file)}
    state = simulate(config({**task, "centre": str(file)}, 30, evaluation={"centre_every": 30}), tmp_path / "run")
    assert state.rounds[30].evaluated["centre"].metrics["loss"] < 0.25  # 1.09 for a constant, 0.09 at best


def test_a_masked_run_that_plans_for_overlapping_sets_completes(tmp_path, table):
    what = config(table, 1, "distributed")
    what = dataclasses.replace(what, privacy=dataclasses.replace(what.privacy, sets_may_overlap=True))
    sites = TableSites(tmp_path, what)
    assert run(tmp_path / "run", sites, what).status == "completed"
