"""Kaplan-Meier curves with differential privacy: sensitivity, invalid rows, the ledger, and the curves' accuracy."""

import dataclasses
import json

import numpy as np
import pandas as pd
import pytest

from fl.aggregation.private import terms_of
from fl.analyses import FitOptions
from fl.analyses.kaplan_meier import KaplanMeier, NoisedSurvival
from fl.errors import RunError, TaskError
from fl.queries.noised import UNIT, noised_query_of
from fl.runfile import RunConfig, options
from fl.tasks import Site, TrainingConfig, registry
from fl.worker.privacy import PrivateSite
from tests.fl.workflows.test_private import Sites, run
from tests.support.analyses import divide, fit
from tests.support.survival import column, patients

pytestmark = pytest.mark.guarantee

TASK = {"name": "kaplan_meier", "time": "time", "event": "died", "step": 10, "until": 40}
BY_STAGE = TASK | {"by": "stage", "categories": {"stage": [0, 1, 2]}}
POLICY = [
    "version = 3",
    'data.selections = "any"',
    'data.id_column = "who"',
    "privacy.required = true",
    'analyses.allow = ["kaplan_meier"]',
]
VALID = ["5,1,0", "0,no,2", "1e30,yes,1"]
INVALID = [",1,0", "-3,1,0", "soon,1,0", "inf,1,0", "5,,0", "5,7,0", "5,1,", "5,1,9", ",,", "5,1,0,0,0"]


class SplitSites(Sites):
    def use_split(self, split):
        for name, worker in self.workers.items():
            self.workers[name] = dataclasses.replace(worker, site=dataclasses.replace(worker.site, split=split))


def create(table=BY_STAGE):
    task = registry.create(table["name"], options(table))
    assert isinstance(task, KaplanMeier)
    return task


def bounded(directory, lines, protects="record"):
    """Return the site's sum and counts. All of ``lines`` belong to one patient, and 20 rows to others."""
    others = [f"p{row // 2},{3 * row},{row % 2},{row % 3}" for row in range(20)]
    (directory / "rows.csv").write_text("\n".join(["who,time,died,stage", *(f"x,{it}" for it in lines), *others]))
    task, site = create(BY_STAGE | {"group": "who"}), Site("a", directory, secret=1)
    assert not task.survey(site).refused
    query = noised_query_of(task.private_query().to_options())
    vector, *counts = query.bounded(task, site, TrainingConfig(), None, protects, 0)
    assert vector.shape == (query.size - 1,)
    return vector, counts


@pytest.mark.parametrize("line", VALID + INVALID)
def test_a_record_adds_at_most_1_and_an_invalid_one_is_blank(tmp_path, line):
    (vector, counts), (blank, blank_counts) = bounded(tmp_path, [line]), bounded(tmp_path, [",,"])
    assert counts == blank_counts == [21, 21]
    distance = np.linalg.norm(vector - blank)
    assert 0.999 < distance <= 1 if line in VALID else distance == 0


@pytest.mark.parametrize("lines", [VALID, VALID[:1] * 3, [VALID[0], *INVALID[:2]]])
def test_all_rows_of_a_patient_add_at_most_1(tmp_path, lines):
    (vector, counts), (blank, blank_counts) = (bounded(tmp_path, it, "patient") for it in (lines, [",,"] * 3))
    assert counts == blank_counts == [11, 23]
    assert 0.33 < np.linalg.norm(vector - blank) <= 1


def test_a_site_refuses_another_grid_and_patients_that_it_cannot_identify(tmp_path):
    bounded(tmp_path, VALID)
    task, arguments = create(), (Site("a", tmp_path, secret=1), TrainingConfig(), None)
    with pytest.raises(TaskError, match="does not match"):
        NoisedSurvival(cells=4).bounded(task, *arguments, "record", 0)
    with pytest.raises(TaskError, match="does not identify the patient"):
        task.private_query().bounded(task, *arguments, "patient", 0)


def noisy(task, data, noise, seed=0, blank=0):
    grid = task.grid()
    counts = np.bincount(grid.cells(*task.outcomes(data)), minlength=grid.size)
    counts = counts + np.random.default_rng(seed).normal(0, noise, grid.size)
    sum_P = np.rint([len(data["time"]) + blank, *counts * UNIT]).astype(np.int64)
    return task.private_estimates(sum_P, noise, FitOptions()).to_dict()


def exact_survival(task, data, rows):
    table = fit(task, divide(data, [len(data["time"])]), min_cell=1)[0].tables["survival"]
    values = {(row["group"], row["time"]): row["survival"] for row in table}
    return np.array([values[row["group"], row["time"]] for row in rows])


def test_without_noise_the_curves_are_exact():
    task, data = create(), patients()
    rows = [row for row in noisy(task, data, 0.0)["tables"]["survival"] if row["time"]]
    assert len(rows) == 12
    assert column(rows, "survival") == pytest.approx(exact_survival(task, data, rows), abs=1e-4)


def test_noisy_curves_are_valid_and_empty_cells_add_no_events():
    """Setting negative counts to 0 would add up to 0.4 standard deviations to every cell."""
    task, data, at_10 = create(TASK | {"step": 0.5}), patients(sizes=[2000]), []
    for seed in range(20):
        found = noisy(task, data, 5.0, seed)
        rows = found["tables"]["survival"]
        assert (np.diff([1, *column(rows, "survival"), 0]) <= 0).all()
        at_risk, events, censored = (column(rows, key) for key in ("at_risk", "events", "censored"))
        assert min(events.min(), censored.min(), (at_risk - events - censored).min()) >= 0
        assert (at_risk[1:] == (at_risk - events - censored)[:-1]).all()
        assert np.isnan([column(rows, "lower"), column(rows, "upper")]).all()
        at_10.append(rows[20]["survival"])
    assert np.mean(at_10) == pytest.approx(exact_survival(task, data, rows[20:21])[0], abs=0.012)
    assert "no confidence bands or tests" in found["notes"][-1]


def test_noise_and_blank_rows_are_reported_instead_of_being_shown_as_curves():
    task, data = create(BY_STAGE | {"categories": {"stage": [0, 1, 2, 3]}}), patients()
    found = noisy(task, data, 2.0, blank=300)
    assert [group["rows"] is None for group in found["tables"]["groups"]] == [False, False, False, True]
    assert "The event is died" in found["notes"][1]
    assert "The group 3 has no curve" in found["notes"][2]
    assert "There are about" in found["notes"][3]
    with pytest.raises(RunError, match="the noise hides the rows"):
        noisy(task, data, 100.0)
    with pytest.raises(RunError, match="most rows have a missing or invalid"):
        noisy(task, {name: values[:0] for name, values in data.items()}, 2.0, blank=400)


@pytest.mark.parametrize(
    ("mode", "is_secure", "protects"),
    [("local", False, "record"), ("distributed", True, "record"), ("local", True, "patient")],
)
def test_a_private_run_accepts_invalid_rows_and_charges_each_site_once(
    tmp_path, monkeypatch, mode, is_secure, protects
):
    random = np.random.default_rng(1)
    monkeypatch.setattr(PrivateSite, "_random", lambda *_: random.bytes(32))
    table = BY_STAGE | ({"group": "who"} if protects == "patient" else {})
    task, data, sites = create(table), patients(sizes=[1000] * 4), SplitSites(tmp_path)
    for place, (name, worker) in enumerate(sites.workers.items()):
        (directory := tmp_path / name / "data").mkdir()
        rows = pd.DataFrame(data).query(f"site == {place}").assign(who=np.arange(1000) // 2)
        text = rows[["who", "time", "died", "stage"]].to_csv(index=False)
        (directory / "rows.csv").write_text(text + "x,-1,1,0\nx,5,perhaps,0\n")
        sites.workers[name] = dataclasses.replace(worker, task=task, site=Site(name, directory))
    policy = "\n".join([*POLICY, '[secagg]\nunmasked = "allow"'])
    (sites.workers["site-1"].secure.directory / "policy.toml").write_text(policy)
    privacy = {"epsilon": 4, "mode": mode, "protects": protects}
    config = RunConfig.from_dict({"task": table, "privacy": privacy} | ({"secagg": {}} if is_secure else {}))

    run(tmp_path / "run", sites, config)

    found = json.loads((tmp_path / "run" / "measured.json").read_text())
    assert (found["rows"], found["sums"], found["secure"]) == (4008 if protects == "record" else 2004, 1, is_secure)
    assert list(found["tables"]) == ["survival", "groups"]
    rows = [row for row in found["tables"]["survival"] if 0 < row["time"] <= 30]
    assert 1e-4 < np.abs(column(rows, "survival") - exact_survival(task, data, rows)).max() < 0.05
    for name in sites.workers:
        assert sites.ledger(name).read().rho == pytest.approx(terms_of(config).cost.each)
        assert sites.ledger(name).epsilon_spent() == pytest.approx(terms_of(config).epsilon_after(1), abs=1e-3)
        assert sites.ledger(name).epsilon_spent() <= 4
