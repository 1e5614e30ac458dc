"""A module whose name the task computes is part of its code."""

import json
import sys

import pytest

import fl
from fl.errors import JournalError
from tests.simulations.test_isolated_sites import SOURCE, project  # noqa: F401
from tests.support.task_projects import write

TASK = """
import importlib

class Script(Plain):
    arch = "small"
    def model(self):
        return importlib.import_module(f"script_nets.{self.arch}").build()
"""
NET = "from torch import nn\ndef build():\n    return nn.Sequential(nn.Linear(2, 2), nn.{}())"


def test_a_change_makes_the_result_stale_and_an_older_journal_still_matches(tmp_path):
    def warnings(activation):
        write(tmp_path, {"script.py": SOURCE + TASK, "script_nets/small.py": NET.format(activation)})
        try:
            return fl.simulate({"task": {"name": "script:Script"}}, "run", sites=2, rounds=1).warnings
        finally:
            for name in ("script", "script_nets", "script_nets.small"):
                sys.modules.pop(name, None)

    assert warnings("Tanh") == warnings("Tanh") == []
    with pytest.raises(JournalError, match="stale: the task's code changed"):
        warnings("Sigmoid")
    inputs = tmp_path / "run" / "inputs.json"
    digests = json.loads(inputs.read_text())
    del digests["task_modules"]
    inputs.write_text(json.dumps(digests))
    assert warnings("Tanh") == []
