"""Which runs announce sums that need the owners' ``data.intervals``."""

import pytest

from fl.runfile import RunConfig
from server.scheduler.studies import _further_sums

TASK = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": ["age"]}
AUROC = {"evaluation": {"metrics": ["auroc"]}}


@pytest.mark.parametrize(
    ("tables", "announced"),
    [
        ({}, ""),
        ({"evaluation": {"metrics": ["f1", "brier"]}}, ""),
        (AUROC, "auroc"),
        (AUROC | {"measure": {"question": "evaluation", "models": ["model.safetensors"]}}, "auroc"),
        (AUROC | {"measure": {"question": "readiness"}}, ""),
        (AUROC | {"privacy": {"epsilon": 4.0, "mode": "local"}}, ""),
        ({"evaluation": {"metrics": ["auroc"], "intervals": True}}, "requested"),
        ({"task": {"name": "glm", "target": "ill", "columns": ["age"]}}, ""),
    ],
)
def test_only_a_run_that_asks_for_intervals_or_an_exact_auroc_needs_the_consent(tables, announced):
    assert _further_sums(RunConfig.from_dict({"task": TASK} | tables).to_dict()) == announced
