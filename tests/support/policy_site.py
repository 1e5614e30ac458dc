"""A site with one table and an owner's policy, whose requests go through the real pipeline."""

import dataclasses

import numpy as np
import pandas as pd

from fl.config import to_dict
from fl.data.access import DataAccess
from fl.data.declarations import Declarations
from fl.privacy.section import PrivacySection
from fl.runfile import options
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.secagg import SecureSite
from fl.worker.worker import Worker
from tests.support.policies import OPEN

V2 = 'version = 2\nsecagg.unmasked = "allow"\n'
V3 = 'version = 3\nsecagg.unmasked = "allow"\n'
"""A policy with the defaults, except that it permits unmasked results, to which a test appends tables."""
TASK = {
    "name": "tabular",
    "target": "ill",
    "classes": ["no", "yes"],
    "columns": ["age", "crp"],
    "scale": {"age": [65, 10], "crp": [20, 5]},
    "hidden": [],
}
DECLARED = Declarations(categories={"ill": ["no", "yes"]}, missing_values={"age": [97]})


def write_table(directory, rows, *, ill=None, visits=1, seed=1):
    """Write a table with ``ill`` ill rows, by default a third, and ``visits`` rows for each patient."""
    rng = np.random.default_rng(seed)
    is_ill = np.arange(rows) < (rows // 3 if ill is None else ill)
    directory.mkdir(parents=True, exist_ok=True)
    columns = {
        "patient": [f"P{row // visits}" for row in range(rows)],
        "ward": rng.choice(["a", "b", "c"], rows),
        "age": rng.normal(60 + 10 * is_ill, 10).round(3),
        "crp": rng.normal(20, 5, rows).round(3),
        "ill": np.where(is_ill, "yes", "no"),
    }
    pd.DataFrame(columns).to_csv(directory / "t.csv", index=False)
    return directory


def privacy(run="study", epsilon=1.0, **settings):
    """The privacy terms of a run of one round with local noise."""
    section = PrivacySection(epsilon=epsilon, mode="local", spare_rounds=0, **settings)
    return {"run": run, "terms": to_dict(section.terms(1))}


class PolicySite:
    """The site; ``state`` holds its ledgers and its policy, by default the open one."""

    def __init__(self, directory, policy="", rows=300, state=None, **table):
        self.state = state or directory / "secagg"
        self.state.mkdir(parents=True, exist_ok=True)
        self.data = write_table(directory / "data", rows, **table)
        if policy or not (self.state / "policy.toml").exists():
            (self.state / "policy.toml").write_text(policy or OPEN)

    def ask(self, operation, *, private=None, task=None, access=None, split="hash", **training):
        table = TASK | (task or {})
        created = registry.create(table["name"], options(table))
        access = dataclasses.replace(access or DataAccess(), declarations=DECLARED)
        site = Site("a", self.data, access=access, split=split)
        worker = Worker(created, TrainingConfig(**training), site, SecureSite(self.state, {}), run="plain-run")
        request = operation.request(round=1, attempt=1, seed=1, cohort=3, privacy=private)
        return worker.answer(request, initial_arrays(created, 1))
