"""A site's passwords in its environment do not reach custom code, by any way that the code has to read them."""

import json
from pathlib import Path

import pytest
import tomli_w

from fl.journal.event_log import load_state
from tests.support.real_centre import RealCentre
from tests.support.task_projects import write
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SECRETS = dict.fromkeys(["PGPASSWORD", "TORCH_HUB_TOKEN", "FLWR_APIKEY", "TF_VAR_database"], "hunter-1")
SECRETS["all_proxy"] = "http://me:hunter-2@127.0.0.1:9"
TASK = """
import os, torch, fl

class Looking(fl.Task):
    def model(self):
        return torch.nn.Linear(1, 2)

    def train_data(self, site):
        assert (os.environ["LAB_SCANNER"], os.environ["NCCL_DEBUG"]) == ("3", "WARN")
        assert "hunter-" not in repr(os.environ) + open("/proc/self/environ").read()
        return [(torch.ones(1), 0), (torch.zeros(1), 1)] * 20

    def evaluation_data(self, site):
        return []
"""


def test_a_task_gets_the_settings_and_the_named_variables_but_no_password(tmp_path, monkeypatch):
    config = {"run": {"rounds": 1}, "task": {"name": "looking:Looking"}, "secagg": False}
    write(tmp_path / "project", {"looking.py": TASK, "run.toml": tomli_w.dumps(config)})
    (tmp_path / "centre").mkdir()
    centre = RealCentre(tmp_path / "centre", sites=0)
    try:
        with monkeypatch.context() as patch:
            for name, value in (SECRETS | {"LAB_SCANNER": "3", "NCCL_DEBUG": "WARN"}).items():
                patch.setenv(name, value)
            centre.start_sites({name: {"code_variables": ["LAB_*"]} for name in ("north", "south")})
        started = fl("run", "start", tmp_path / "project/run.toml", "--detach", "--json", home=centre.home.path)
        assert started.returncode == 0, started.stderr
        journal = Path(json.loads(started.stdout)["journal"])
        centre.wait(lambda: load_state(journal).ended, "the run")
    finally:
        centre.end()
    assert load_state(journal).status == "completed", load_state(journal).ended
