"""Minimums and cells count the people of a dataset's ``id_column``, at the site and at the centre."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

from fl.analyses.gbdt.trees import Forest
from fl.arrays import ArrayFile
from fl.data.access import DataAccess
from fl.data.holdout import Holdout
from fl.errors import RunError
from fl.flower import records
from fl.journal import checkpoint
from fl.metrics import pooled
from fl.protocol.operations import CountClasses, Evaluate, Initialise, Ping, Train
from fl.queries import Statistics
from fl.queries.statistics import _merged_counts
from fl.queries.suppression import suppress_survey
from fl.tasks import registry
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig
from fl.worker.worker import Worker
from tests.support.policies import closed, merged
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import measuring, serve

pytestmark = pytest.mark.guarantee

POLICY = 'version = 3\nsecagg.unmasked = "allow"\n[data]\nid_column = "id"\nmin_cell = {}\nholdouts = "any"\n'
POLICY += '[analyses]\nallow = ["glm", "cox", "kaplan_meier", "gbdt"]\n'
USUAL = POLICY.format(5)
LEVELS = {"categories": {"dx": ["lung", "renal", "wilson"]}}
GLM = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["age"]}
RECODED = GLM | {"columns": ["dx"], "value_map": {"dx": {"0": "lung", "0.0000001": "renal", "2": "wilson"}}}
COX = {"name": "cox", "time": "days", "event": "died", "columns": ["age"]}
CURVE = {"name": "kaplan_meier", "time": "days", "event": "died", "step": 10, "until": 200}
TREES = {"name": "gbdt", "target": "crp", "columns": ["age"], "trees": 2, "depth": 2, "min_leaf": 1}
TABULAR = {"target": "rare", "classes": [0, 1], "columns": ["age"]}


def write(directory, ids=(), others=40):
    """Write ordinary patients, and an unusual visit for each of ``ids``."""
    rng = np.random.default_rng(1)
    rows = [
        (f"P{n}", rng.uniform(20, 70), rng.normal(20, 5), ["lung", "renal"][n % 2], 0, 50 + n, int(n % 3 > 0))
        for n in range(others)
    ]
    rows += [(person, 97, 140, "wilson", 1, 5, 1) for person in ids]
    table = pd.DataFrame(rows, columns=["id", "age", "crp", "dx", "rare", "days", "died"])
    directory.mkdir(exist_ok=True)
    table.to_csv(directory / "t.csv", index=False)
    return directory


class Federation:
    """Three sites, of which the first has six unusual visits."""

    def __init__(self, path, task, ids="WWWWWW", *, first=USUAL, secure=False, **analysis):
        self.run = path / "run"
        data = {name: write(path / name, ids * (name == "a")) for name in "abc"}
        tables = {"task": task, "analysis": analysis, "holdout": {"fraction": 0}}
        self.config, self.sites, self.credentials = measuring(path, tables, data, secure=secure)
        for name, worker in self.sites.workers.items():
            home = worker.secure.directory if secure else path / f"home-{name}"
            site = dataclasses.replace(worker.site, access=DataAccess(approved_selections=True))
            self.sites.workers[name] = dataclasses.replace(worker, site=site)
            self.sites.set_policy(name, home, first if name == "a" else POLICY.format(1))

    def fit(self):
        serve(self.run, self.config, self.sites, self.credentials)
        return answer(self.run)


@pytest.mark.parametrize(
    "task",
    [
        GLM | LEVELS | {"columns": ["dx"]},
        GLM | {"columns": ["rare"]},
        GLM | {"family": "binomial", "target": "rare", "classes": [0, 1]},
        GLM | {"family": "poisson", "target": "rare"},
        COX | LEVELS | {"columns": ["dx"]},
        COX | {"event": "rare"},
        CURVE | LEVELS | {"by": "dx"},
        CURVE | {"event": "rare"},
        TREES | TABULAR,
    ],
)
def test_the_visits_of_one_patient_are_a_small_cell(tmp_path, task):
    with pytest.raises(RunError, match="fewer than 5 people") as caught:
        Federation(tmp_path, task).fit()
    assert "lower" not in caught.value.hint


def test_five_patients_are_enough_in_a_masked_sum(tmp_path):
    found = Federation(tmp_path, GLM | LEVELS | {"columns": ["dx"]}, "VVWXYZ", secure=True).fit()
    intercept, *_, wilson = (row["coefficient"] for row in found["tables"]["coefficients"])
    assert intercept + wilson == pytest.approx(140)


def test_the_centre_checks_a_recoded_column(tmp_path):
    with pytest.raises(RunError, match="value 2 of dx occurs in fewer than 5 people"):
        Federation(tmp_path, RECODED).fit()


def test_a_site_checks_a_recoded_column(tmp_path):
    with pytest.raises(RunError, match=r"column dx is rarer .*analyses.min_cell = 5"):
        Federation(tmp_path, RECODED, first=USUAL + "min_cell = 5").fit()


@pytest.mark.parametrize(("ids", "first_time"), [("WWWWWW", 60), ("VVWXYZ", 10)])
def test_a_period_has_the_events_of_five_people(tmp_path, ids, first_time):
    assert Federation(tmp_path, CURVE, ids).fit()["tables"]["survival"][0]["time"] == first_time


@pytest.mark.parametrize("column", ["age", "rare"])
@pytest.mark.parametrize("ids", ["WWWWWW", "VVWXYZ"])
def test_a_leaf_has_five_people(tmp_path, ids, column):
    columns = {"columns": ["died", column], "yes_no": ["died", "rare"][: 1 + (column == "rare")], "bins_per_sum": 256}
    Federation(tmp_path, TREES | columns, ids).fit()
    values = pd.read_csv(tmp_path / "a" / "t.csv")[["died", column]].to_numpy(float)
    with ArrayFile(checkpoint.model_path(tmp_path / "run", 0)) as model:
        leaves = Forest.from_arrays(model.arrays()).apply(values, last=2)[1][0]
    assert (leaves[-1] in leaves[:-6]) == (ids == "WWWWWW")


def test_the_minimum_of_a_site_applies_also_after_a_crash(tmp_path, monkeypatch):
    federation = Federation(tmp_path, CURVE, "UVWXYZ", first=POLICY.format(7), min_cell=1)

    def crash(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("fl.workflows.analytics.Analytics.write", crash)
        with pytest.raises(KeyboardInterrupt):
            federation.fit()
    (tmp_path / "a" / "t.csv").unlink()  # only a replay can succeed
    found = federation.fit()
    assert "analysis.min_cell is raised from 1 to 7 by the policy of a" in found["warnings"]
    assert min(row["events"] for row in found["tables"]["survival"]) >= 7


@pytest.mark.parametrize(
    ("task", "reason"),
    [(GLM | {"columns": ["rare"]}, "column rare is rarer"), (CURVE, "period or leaf"), (TREES, "period or leaf")],
)
def test_a_site_checks_its_own_cells_if_the_centre_counts_no_people(tmp_path, monkeypatch, task, reason):
    monkeypatch.setattr("fl.workflows.analysis.OUTPUT_CONTROL", "a key that no site reports")
    with pytest.raises(RunError, match=reason):
        Federation(tmp_path, task).fit()


def test_a_request_carries_the_output_control():
    job = records.RunFileJob(request=Ping().request(round=0, attempt=1, seed=1), task=GLM, training={})
    assert [records.read_min_cell(records.encode_job(job, None, min_cell=it)) for it in (3, None)] == [3, None]


def ask(path, operation, ids, *, others=40, fraction=0, **training):
    (path / "policy.toml").write_text(closed(merged(USUAL, "data.min_rows = 1")))
    site = Site("a", write(path / "data", ids, others), split=Holdout(fraction=fraction).as_split())
    worker = Worker(registry.create("tabular", TABULAR), TrainingConfig(**training), site, home=path)
    model = worker.answer(Initialise().request(round=0, attempt=1, seed=1), None).arrays
    return worker.answer(operation.request(round=1, attempt=1, seed=1), model)


def test_training_and_evaluation_need_five_people(tmp_path):
    assert "fewer people" in ask(tmp_path, Train(), "VW" * 30, others=2).failure.reason
    assert ask(tmp_path, Train(), "VW" * 30, others=3).num_examples == 63
    assert "can cover fewer people" in ask(tmp_path, Train(), "VW" * 30, max_batches=1, batch_size=32).failure.reason
    assert not ask(tmp_path, Evaluate(), "VW" * 30, others=2, fraction=1).metrics


@pytest.mark.parametrize(("ids", "shown"), [("WWWWWW", 0), ("VVWXYZ", 6)])
def test_counts_of_classes_scores_and_values_need_five_people(tmp_path, ids, shown):
    assert ask(tmp_path, CountClasses(), ids).sums[pooled.class_sum_name(1)] == shown
    sums = ask(tmp_path, Evaluate(), ids, fraction=1, metrics=("auroc", "f1")).sums
    assert sums.get("there1", 0) == sum(count for name, count in sums.items() if name.startswith("of1.")) == shown

    task = registry.create("tabular", TABULAR)
    site = Site("a", tmp_path / "data", access=DataAccess(id_column="id", min_cell=5, owner_defines_people=True))
    assert suppress_survey(Task.survey(task, site), 5).values["class"].sum() == shown
    counts = _merged_counts(task.survey(site), "age", *Statistics.grids, 5)
    assert counts.sum() == 46
    assert (counts[counts > 0][-1] < 6 + 4) == bool(shown)  # one patient needs four others in the last bucket
