"""Centralised evaluation of an uploaded task, in a confined process."""

import math
import sys

import numpy as np
import pytest

from fl.errors import RunError
from fl.runfile import RunConfig
from fl.workflows import confined
from fl.workflows.central_evaluation import PRIVATE_LOG
from tests.support.uploads import needs_confinement, on_older_landlock_too, use_landlock_abi

pytestmark = needs_confinement

TASK = b"""
from dataclasses import dataclass
import numpy as np, torch
from fl import Task

@dataclass(frozen=True)
class Line(Task):
    table: str
    def model(self):
        return torch.nn.Linear(1, 2, bias=False)
    def train_data(self, site):
        raise NotImplementedError
    evaluation_data = train_data
    def centre_data(self):
        print("output is ignored")
        rows = torch.from_numpy(np.loadtxt(self.table, dtype="f4"))
        return torch.utils.data.TensorDataset(rows[:, :1], rows[:, 1].long())
"""


def evaluator(folder, source, granted=()):
    table = folder / "held-out.txt"
    table.write_text("1 1\n2 1\n-1 0\n3 0\n")
    confined.save_grants(folder, granted)
    task = {"name": "uploaded_line:Line", "table": str(table)}
    config = RunConfig.from_dict({"task": task, "evaluation": {"centre_every": 1}})
    return confined.ConfinedEvaluator(config, {"uploaded_line.py": source}, folder)


@on_older_landlock_too
def test_a_task_is_evaluated_on_granted_data_with_amended_options_and_never_imported_here(tmp_path, monkeypatch, abi):
    use_landlock_abi(monkeypatch, abi)
    (other := tmp_path / "other.txt").write_text("1 1\n2 1\n3 0\n")
    evaluate = evaluator(tmp_path, TASK, [tmp_path / "held-out.txt", other])
    evaluate.amend({"table": str(other)})
    num_examples, metrics = evaluate({"weight": np.array([[0.0], [1.0]], dtype=np.float32)})
    loss = sum(math.log1p(math.exp(margin)) for margin in (-1, -2, 3)) / 3
    assert (num_examples, metrics) == (3, pytest.approx({"accuracy": 2 / 3, "loss": loss}))
    assert "uploaded_line" not in sys.modules


def test_data_without_a_grant_fails_the_run_with_a_hint(tmp_path):
    with pytest.raises(RunError, match="evaluation at the centre: PermissionError") as failure:
        evaluator(tmp_path, TASK)
    assert "server.toml" in failure.value.hint
    assert "held-out.txt" in (tmp_path / PRIVATE_LOG).read_text()


def returning(text):
    """A module that writes the process's result itself."""
    return f"import os; os.write(3, {text.encode()!r}); os._exit(0)".encode()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[" * 100_000, "returned no result"),
        ('{"warnings": [], "num_examples": 1, "metrics": {"loss": "0"}}', "invalid metrics"),
        ('{"warnings": [], "num_examples": -1, "metrics": {}}', "invalid metrics"),
        ('{"warnings": [], "num_examples": 1, "metrics": {"a\\u001bb": 1.0}}', "invalid metrics"),
        ('{"warnings": [], "error": "one\\n\\u001b[2Jline"}', r"one  \[2Jline"),
    ],
    ids=range(5),
)
def test_a_forged_result_is_validated(text, message, tmp_path):
    with pytest.raises(RunError, match=message):
        evaluator(tmp_path, returning(text))({})


def test_an_import_error_is_reported(tmp_path):
    with pytest.raises(RunError, match="cannot import the task uploaded_line:Line: No module named 'absent_library'"):
        evaluator(tmp_path, b"import absent_library")
