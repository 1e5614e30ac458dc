"""In-process sites with a generated cohort that has an outcome for every analysis that predicts."""

import itertools
from types import SimpleNamespace

import numpy as np
import pandas as pd

from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from server.gates.queries import TrainedModel
from simulations.engine.secure import secure_federation
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import WorkingSites, serve

WARDS = ["surgery", "medicine", "icu"]
COLUMNS = {
    "columns": ["age", "ward", "smoker", "admitted"],
    "categories": {"ward": WARDS},
    "yes_no": ["smoker"],
    "dates": {"admitted": "2020-01-01"},
}
TASKS = {
    "binomial": {"name": "glm", "target": "ill", **COLUMNS},
    "gaussian": {"name": "glm", "family": "gaussian", "target": "cost", "offset": "years", **COLUMNS},
    "poisson": {"name": "glm", "family": "poisson", "target": "visits", "exposure": "years", **COLUMNS},
    "cox": {"name": "cox", "time": "days", "event": "died", **COLUMNS},
    "gbdt": {"name": "gbdt", "target": "ill", "classes": [0, 1], "trees": 4, "depth": 3, **COLUMNS},
    "gbdt-regression": {"name": "gbdt", "target": "cost", "trees": 4, "depth": 3, **COLUMNS},
}
MARKED = {"holdout": {"column": "part", "values": ["test"]}}


def table(rows, seed):
    rng = np.random.default_rng(seed)
    age, ward, smoker = rng.normal(60, 12, rows).round(1), rng.integers(0, 3, rows), rng.random(rows) < 0.3
    days, years = rng.integers(0, 900, rows), rng.uniform(0.5, 3, rows).round(2)
    risk = (age - 60) / 15 + 0.5 * ward + 0.7 * smoker + days / 2000 - 1
    return pd.DataFrame(
        {
            "patient": np.arange(rows) + 10_000 * seed,
            "age": np.where(rng.random(rows) < 0.05, np.nan, age),
            "ward": np.array(WARDS)[ward],
            "smoker": np.where(smoker, "yes", "no"),
            "admitted": (np.datetime64("2020-01-01") + days).astype(str),
            "years": years,
            "ill": (rng.logistic(size=rows) < risk).astype(int),
            "cost": 100 + 10 * risk + years + rng.normal(0, 5, rows),
            "visits": rng.poisson(years * np.exp(risk / 2)),
            "days": np.ceil(rng.exponential(300 / np.exp(risk))),
            "died": (rng.random(rows) < 0.7).astype(int),
            "part": np.where(rng.random(rows) < 0.3, "test", "fit"),
            "site": f"site-{seed}",
        }
    )


class Cohort:
    """Three sites; ``table`` has the rows of all of them."""

    def __init__(self, root):
        self.root, self._numbers, self._keys = root, itertools.count(1), None
        self.table = pd.concat([table(100 + 50 * seed, seed) for seed in (1, 2, 3)], ignore_index=True)
        self.directories = {site: root / site for site in self.table.site.unique()}
        self.write()

    def write(self):
        for site, rows in self.table.groupby("site"):
            self.directories[site].mkdir(exist_ok=True)
            rows.to_csv(self.directories[site] / "patients.csv", index=False)

    def run(self, config, prepare=lambda sites: None):
        """Return the journal of a completed run. ``prepare`` may change the sites first."""
        if config.secagg and not self._keys:
            (self.root / "keys").mkdir()
            self._keys = secure_federation(self.root / "keys", list(self.directories))
        credentials, secure = self._keys if config.secagg else (None, None)
        journal, sites = self.root / f"run-{next(self._numbers)}", WorkingSites(config, self.directories, secure)
        prepare(sites)
        serve(journal, config, sites, credentials)
        return journal

    def fit(self, task, **tables):
        return self.run(RunConfig.from_dict({"task": task, **tables}))

    def model(self, task, **tables):
        """Fit a model, and return it as the registry would."""
        journal = self.fit(task, **tables)
        metrics = {"sites": answer(journal).get("evaluation", {}).get("metrics", {})}
        path = str(model_path(journal, 0))
        row = SimpleNamespace(number=next(self._numbers), round=0, path=path, app=None, erased=None, metrics=metrics)
        return TrainedModel(row, RunConfig.from_dict({"task": task, **tables}).to_dict())
