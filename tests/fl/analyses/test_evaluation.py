"""The test metrics of a fit equal those of scikit-learn and lifelines on the pooled test rows."""

import dataclasses

import numpy as np
import pytest

from fl.analyses import Rows
from fl.arrays import ArrayFile
from fl.errors import ConfigError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.protocol.operations import RunQuery, operation_of
from fl.protocol.port import Failure, Reply
from fl.queries.evaluation import Evaluation
from fl.report.facts.lacking_results import lacking_results
from fl.runfile import RunConfig, options
from fl.secagg.vectors import vector_digest
from fl.tasks import registry
from fl.tasks.base import Site
from tests.support.rounds.cohort import MARKED, TASKS, WARDS, Cohort
from tests.support.rounds.hospitals import answer


@pytest.fixture
def cohort(tmp_path):
    return Cohort(tmp_path)


def predictions(cohort, table, journal):
    """Return the test rows, and the model's prediction for each."""
    rows = cohort.table[cohort.table.part == "test"]
    rows = rows if table["name"] == "gbdt" else rows.dropna()
    values = {
        "age": rows.age,
        "ward": rows.ward.map(WARDS.index),
        "smoker": rows.smoker == "yes",
        "admitted": rows.admitted.to_numpy("datetime64[D]") - np.datetime64("2020-01-01"),
        "years": rows.years,
    }
    given = Rows(values={name: np.asarray(column).astype(np.float64) for name, column in values.items()})
    with ArrayFile(model_path(journal, 0)) as file:
        return rows, registry.create(table["name"], options(table)).predict(file.arrays(), given)


@pytest.mark.parametrize(("kind", "tables"), [("binomial", {"secagg": {}}), ("gbdt", {})])
def test_a_classifier_has_the_metrics_of_scikit_learn(cohort, kind, tables):
    from sklearn import metrics

    asked = {"metrics": ["auroc", "f1", "sensitivity", "brier"]}
    journal = cohort.fit(TASKS[kind], evaluation=asked, **MARKED, **tables)
    (rows, margins), found = predictions(cohort, TASKS[kind], journal), answer(journal)["evaluation"]
    risks = 1 / (1 + np.exp(-margins))
    assert found["rows"] == len(rows)
    assert found["metrics"] == {
        "loss": pytest.approx(metrics.log_loss(rows.ill, risks)),
        "accuracy": pytest.approx(metrics.accuracy_score(rows.ill, risks > 0.5)),
        "f1": pytest.approx(metrics.f1_score(rows.ill, risks > 0.5, average="macro")),
        "sensitivity": pytest.approx(metrics.recall_score(rows.ill, risks > 0.5)),
        "auroc": pytest.approx(metrics.roc_auc_score(rows.ill, risks), abs=0.002),
        "brier": pytest.approx(metrics.brier_score_loss(rows.ill, risks), abs=0.001),
    }
    assert found["tables"]["confusion_matrix"] == metrics.confusion_matrix(rows.ill, risks > 0.5).tolist()
    assert list(found["sites"]) == ([] if tables else list(cohort.directories))


@pytest.mark.parametrize("kind", ["gaussian", "poisson", "gbdt-regression"])
def test_a_regression_has_the_metrics_of_scikit_learn(cohort, kind):
    from scipy import stats
    from sklearn import metrics

    journal = cohort.fit(TASKS[kind], **MARKED)
    rows, values = predictions(cohort, TASKS[kind], journal)
    targets = rows[TASKS[kind]["target"]]
    expected = {
        "loss": metrics.mean_squared_error(targets, values),
        "mae": metrics.mean_absolute_error(targets, values),
        "rmse": metrics.root_mean_squared_error(targets, values),
        "r2": metrics.r2_score(targets, values),
    }
    if kind == "poisson":
        expected["loss"] = -stats.poisson.logpmf(targets, values).mean()
        expected["poisson_deviance"] = metrics.mean_poisson_deviance(targets, values)
    assert answer(journal)["evaluation"]["metrics"] == pytest.approx(expected)


def test_the_c_index_counts_all_pairs_within_each_site(cohort):
    from lifelines.utils.concordance import _concordance_summary_statistics

    journal = cohort.fit(TASKS["cox"], secagg={}, **MARKED)
    rows, risks = predictions(cohort, TASKS["cox"], journal)
    sites = (rows for _, rows in rows.assign(score=-risks).groupby("site"))
    parts = (_concordance_summary_statistics(*site[["days", "score", "died"]].to_numpy().T) for site in sites)
    concordant, tied, comparable = np.sum(list(parts), axis=0)
    assert answer(journal)["evaluation"]["metrics"] == pytest.approx({"c_index": (concordant + tied / 2) / comparable})


@pytest.mark.parametrize(("kind", "column", "metric"), [("binomial", "ill", "auroc"), ("cox", "died", "c_index")])
def test_a_site_with_few_test_events_withholds_their_counts(cohort, kind, column, metric):
    is_test = (cohort.table.site == "site-1") & (cohort.table.part == "test") & cohort.table.age.notna()
    cohort.table.loc[is_test, column] = (np.arange(is_test.sum()) < 2).astype(int)
    cohort.write()
    journal, config = cohort.fit(TASKS[kind], **MARKED), RunConfig.from_dict({"task": TASKS[kind], **MARKED})
    task, found = registry.create(config.task["name"], options(config.task)), []
    site = Site("site-1", cohort.directories["site-1"], split=config.analysis_split())
    with ArrayFile(model_path(journal, 0)) as file:
        query = Evaluation(model=vector_digest(file.vector_P).hex(), metrics=(), asked=(metric,), classes=2)
        for min_cell in (1, 3):
            strict = dataclasses.replace(site, access=dataclasses.replace(site.access, min_cell=min_cell))
            found.append(query.read(query.answer(task, strict, config.training, file.arrays()))["metrics"][metric])
    assert (0 <= found[0] <= 1, found[1]) == (True, None)


@pytest.mark.parametrize("refusing", [1, 3])
def test_a_failed_evaluation_keeps_the_fit(cohort, refusing):
    @dataclasses.dataclass
    class Refusing:
        worker: object
        site: Site

        def answer(self, request, *more):
            operation = operation_of(request)
            if isinstance(operation, RunQuery) and operation.query["kind"] == "evaluation":
                return Reply(site=self.site.id, request=request, failure=Failure(code="task_failed", reason="no"))
            return dataclasses.replace(self.worker, site=self.site).answer(request, *more)

    def prepare(sites):
        sites.workers |= {name: Refusing(one, one.site) for name, one in list(sites.workers.items())[:refusing]}

    journal = cohort.run(RunConfig.from_dict({"task": TASKS["binomial"], **MARKED}), prepare)
    found, whole = answer(journal), answer(cohort.fit(TASKS["binomial"], **MARKED))
    assert (found["tables"], found["sites"], found["without"]) == (whole["tables"], whole["sites"], {})
    assert model_path(journal, 0).is_file()
    lacking = lacking_results(load_state(journal), {}, journal)
    assert lacking == ("site-1 in the test metrics" if refusing == 1 else "test metrics",)
    if refusing == 1:
        assert (list(found["evaluation"]["without"]), len(found["evaluation"]["sites"])) == (["site-1"], 2)
        assert found["warnings"][0].startswith("the test metrics omit 1 site")
    else:
        assert "evaluation" not in found
        assert found["warnings"][0].startswith("the model has no test metrics")


@pytest.mark.parametrize(
    ("kind", "metric", "message"),
    [
        ("cox", "auroc", "does not apply to the task cox"),
        ("binomial", "rmse", "predicts classes"),
        ("gaussian", "auroc", "predicts a number"),
        ("gaussian", "poisson_deviance", "unknown metric"),
        ("gbdt-regression", "f1", "predicts a number"),
        ("gbdt", "c_index", "unknown metric"),
    ],
)
def test_a_metric_of_another_kind_of_model_is_refused_before_the_run(kind, metric, message):
    with pytest.raises(ConfigError, match=message):
        RunConfig.from_dict({"task": TASKS[kind], "evaluation": {"metrics": [metric]}})
