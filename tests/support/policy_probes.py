"""Finds what a policy allows without an approval, by sending one real request for each permission."""

import dataclasses
import itertools

import numpy as np
import pandas as pd

from edge.owner.datasets import Dataset
from fl.analyses import Analysis, Reals, Scope, Step
from fl.analyses.query import AnalysisQuery
from fl.config import load, to_dict
from fl.data.holdout import Holdout
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.site_checks import app_gap
from fl.privacy.section import PrivacySection
from fl.protocol.operations import CheckData, CountClasses, RunQuery, Train
from fl.queries import Statistics
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.worker import Worker

LISTED, UNLISTED, PUBLISHER = "a" * 64, "b" * 64, "c" * 64
COLUMNS = ["age", "crp", "rare", "ward"]
FILTER, CODES, HALF = "age > 30", {"age": [97]}, {"fraction": 0.5}
ROWS = 120


@dataclasses.dataclass(frozen=True, kw_only=True)
class Total(Analysis):
    """The sum of the ages, in a fit that announces any size."""

    columns: tuple[str, ...] = ("crp",)
    terms: int = 0
    sums: int = 0

    def source(self):
        return self.table("age")

    def scope(self):
        return Scope(terms=self.terms, sums=self.sums)

    def fields(self, step):
        return {"sum": Reals(1)}

    def answer(self, step, rows):
        return {"sum": [rows["age"].sum()]}

    def workflow(self, options):
        yield Step("sum")


def tabular(**options):
    return registry.create("tabular", {"target": "crp", "columns": ["age"], "hidden": []} | options)


def terms(protects="record"):
    section = PrivacySection(epsilon=1.0, mode="local", spare_rounds=0, protects=protects)
    return {"run": "run", "terms": to_dict(section.terms(1))}


class Probes:
    """Tables of several sizes in ``directory``, with one person in each row."""

    def __init__(self, directory):
        self.directory, self._homes = directory, itertools.count()
        rows = np.arange(ROWS)
        columns = {"age": 20 + rows / 2, "crp": rows % 7 / 7, "bmi": 20 + rows % 9, "ward": rows % 30}
        table = pd.DataFrame({"patient": rows, "rare": (rows < 4).astype(int), **columns})
        invalid = table.assign(age=[*table.age[:-1], "old"])
        for name, part in {"all": table, "8": table[:8], "3": table[:3], "invalid": invalid}.items():
            part.to_csv(directory / f"{name}.csv", index=False)
        self._task, self._classes = tabular(), tabular(target="rare", classes=[0, 1])
        self._models = {id(task): initial_arrays(task, 1) for task in (self._task, self._classes)}
        columns = self._task.survey(Site("a", directory / "all.csv")).columns
        self._statistics = RunQuery(query=Statistics(columns=columns).to_options())

    def allowed(self, tables, dataset):
        """Return the names of the permissions that a policy file and a table of ``datasets.toml`` give."""
        self._policy = OwnerPolicy.from_tables(tables).with_aliases()
        self._access = load(Dataset, {"path": str(self.directory), **dataset}).access(self._policy)
        found = self._code() | self._selections() | self._analyses() | self._counts() | self._disclosures()
        return {name for name, is_allowed in found.items() if is_allowed}

    def _ask(self, operation, task=None, *, table="all", holdout=None, privacy=None, is_approved=False):
        task, home = task or self._task, None
        if privacy:
            home = self.directory / f"home-{next(self._homes)}"
            home.mkdir()
        access = dataclasses.replace(self._access, approved_selections=is_approved or None)
        split = "hash" if holdout is None else Holdout(**holdout).as_split()
        site = Site("a", table and self.directory / f"{table}.csv", access=access, split=split)
        worker = Worker(task, TrainingConfig(epochs=1, batch_size=ROWS), site, home=home, policy=self._policy)
        request = operation.request(round=1, attempt=1, seed=1, cohort=3, privacy=privacy)
        return worker.answer(request, self._models.get(id(task)))

    def _admits(self, task=None, **request):
        """A data check has no result that the policy could refuse, so it fails only for what the run asks for."""
        return self._ask(CheckData(), task, **request).failure is None

    def _code(self):
        policy = self._policy
        return {
            "built-in code": not app_gap(policy, UNLISTED, is_builtin=True),
            "listed built-in code": not app_gap(policy, LISTED, is_builtin=True),
            "listed code": not app_gap(policy, LISTED),
            "signed code": not app_gap(policy, UNLISTED, is_signed=PUBLISHER in policy.apps.trusted_keys),
            "other code": not app_gap(policy, UNLISTED),
            "sent base": policy.apps.sent_bases,
        }

    def _selections(self):
        return {
            "codes": self._admits(tabular(missing_values=CODES)),
            "private codes": self._admits(tabular(missing_values=CODES), privacy=terms()),
            "filter": self._admits(tabular(filter=FILTER)),
            "holdout": self._admits(holdout=HALF),
            "private holdout": self._admits(holdout=HALF, privacy=terms()),
            "other column": self._admits(tabular(columns=["bmi"])),
            "path": self._admits(tabular(path=str(self.directory / "all.csv")), table=None),
            "private group": self._admits(tabular(group="ward"), privacy=terms(), is_approved=True),
        }

    def _analyses(self):
        def passes(task, key):
            refused = self._ask(CheckData(), task, holdout={"fraction": 0}, is_approved=True).report["refused"]
            return not any("analyses.allow" in text or key in text for text in refused)

        regression = {"target": "crp", "columns": ["age"]}
        wide = Total(terms=ROWS // 2)
        query = RunQuery(query=AnalysisQuery.of(wide, Step("sum"), fit="fit", number=1).to_options())
        return {
            "glm": passes(registry.create("glm", regression | {"family": "gaussian"}), "analyses.allow"),
            "gbdt": passes(registry.create("gbdt", regression | {"trees": 1, "depth": 1}), "analyses.allow"),
            "long fit": passes(Total(sums=300), "analyses.max_sums"),
            "wide fit": not self._ask(query, wide, holdout={"fraction": 0}, is_approved=True).failure,
        }

    def _counts(self):
        found = {}
        for table in ("all", "8", "3"):
            found[f"query of {table} rows"] = not self._ask(self._statistics, table=table).failure
            found[f"training on {table} rows"] = not self._ask(Train(), table=table).failure
        return found

    def _disclosures(self):
        counts = self._ask(CountClasses(), self._classes, is_approved=True)
        invalid = self._ask(CheckData(), table="invalid")
        intervals = self._ask(RunQuery(query={"kind": "intervals"}))  # if it is admitted, it lacks its model
        return {
            "small count": 0 < counts.sums.get("class1", 0) < 5,
            "row number": f"row {ROWS}" in repr(invalid),
            "intervals": "intervals" not in intervals.release.refusal,
        }
