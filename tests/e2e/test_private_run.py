"""Differential privacy on real sites: they spend privacy budget, and the centre's store records ε."""

from __future__ import annotations

import json
import re
import shutil
import ssl
from pathlib import Path

import httpx
import pytest
from sqlalchemy import select

from fl.journal.event_log import load_state
from fl.privacy.ledger import FILE, Ledger
from fl.runfile import RunConfig
from server.commands import data_client
from server.commands.model import model_client
from server.commands.run import run_client
from server.store import Store
from server.store.tables import Metric
from tests.support import gates
from tests.support.real_centre import RealCentre
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.guarantee]


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    running = RealCentre(tmp_path_factory.mktemp("private"), sites=4)
    yield running
    running.end()


def get(centre, path):
    facts = json.loads((centre.home.path / "control.json").read_text())
    headers = {"Authorization": f"Bearer {facts['token']}"}
    verify = ssl.create_default_context(cafile=centre.home.path / facts["ca"])
    response = httpx.get(facts["url"] + path, headers=headers, verify=verify, trust_env=False, timeout=60)
    return response.raise_for_status().text


def test_training_and_queries_spend_privacy_budget_at_real_sites(centre, tmp_path, capsys):
    for mode in ("distributed", "local"):
        config = {
            "run": {"name": mode, "rounds": 2},
            "task": {"name": "digits", "network": "linear"},
            "training": {"learning_rate": 0.5},
            "strategy": {"name": "fedavg"},
            "round": {"min_online": 4, "quorum": 1.0},
            "privacy": {"epsilon": 4.0, "mode": mode, "clip": 0.5},
            **({} if mode == "distributed" else {"secagg": False}),
        }
        gate = gates.gates_of(centre.folder)["site-1"]
        gate.allow(0)  # /metrics has ε only while the run is active
        journal = gates.start(centre.home.path, tmp_path, config)
        name = journal.name
        centre.wait(lambda gate=gate, journal=journal: gate.reach(journal, 2), "the second round")
        with centre.client() as client:
            centre.wait(
                lambda name=name: re.search(f'metric="epsilon".*{name}', get(centre, "/metrics")), "ε in /metrics"
            )
            gate.allow()
            centre.wait(lambda name=name, client=client: client.run(name).row.state == "completed", mode)
        epsilon = load_state(centre.home.runs / name).rounds[2].committed.metrics["epsilon"]
        assert 0 < epsilon < 4
        with Store(centre.home.store).read() as session:
            shown = session.scalars(select(Metric.value).where(Metric.name == "epsilon")).all()
        assert epsilon in shown
        assert "ε" in get(centre, f"/runs/{name}")
        with centre.client() as client:
            run_client.show(client, name, as_json=False)
            _, found = model_client.evaluate(client, [f"{name}@2"])
            assert found["models"][0]["margins"]["clipped_loss"] > 0
            asked = RunConfig.from_dict({**config, "measure": {"question": "statistics"}})
            data_client.describe(client, tmp_path / "run.toml", asked, as_json=False)
        captured = capsys.readouterr()
        assert "ε ≤ 4 at δ = 1e-5 for each record" in captured.out
        assert "the sites have spent ε ≤ 1 " in captured.err
    for path in centre.folder.glob("site-*/**/" + FILE):
        assert [run.answers for run in Ledger(path).read().runs.values()][-6:] == [2, 1, 1] * 2
    assert len(list(centre.folder.glob("site-*/**/" + FILE))) == 4


def test_real_sites_apply_class_weights_and_report_a_noised_auroc(centre):
    for place, data in enumerate(sorted(centre.folder.glob("site-*/data"))):
        rows = "".join(f"{row},{int(row >= 3000)}\n" for row in range(place, 4000, 4))
        (data / "t.csv").write_text(f"x,y\n{rows}")
    task = {"name": "tabular", "target": "y", "classes": [0, 1], "columns": ["x"], "scale": {"x": [2000, 1000]}}
    config = {
        "run": {"name": "weighted", "rounds": 4},
        "task": task,
        "training": {"class_weights": [1.0, 3.0]},
        "evaluation": {"metrics": ["auroc"]},
        "round": {"min_online": 4, "quorum": 1.0},
        "privacy": {"epsilon": 8.0, "query_epsilon": 8.0},
        "secagg": {},
    }
    with centre.client() as client:
        name = client.start_run(config=config)
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the weighted run")
        assert client.run(name).row.state == "completed"
        _, found = model_client.evaluate(client, [f"{name}@4"])
    assert load_state(centre.home.runs / name).rounds[3].evaluated["sites"].metrics["auroc"] > 0.7
    assert found["models"][0]["metrics"]["auroc"] > 0.8
    assert "auroc" in get(centre, f"/runs/{name}").lower()


def test_a_flower_app_with_the_privacy_mod_spends_budget_at_real_sites(centre, tmp_path):
    app = shutil.copytree(Path(__file__).parents[2] / "examples" / "secagg_app", tmp_path / "app")
    client, server = app / "secagg_app" / "client.py", app / "secagg_app" / "server.py"
    client.write_text(
        client.read_text().replace("secagg import", "privacy import").replace("secagg_mod", "privacy_mod")
    )
    terms = 'privacy=PrivacySection(epsilon=2.0, protects="site"), rounds=2'
    text = server.read_text().replace('SecAggSection(clip=5.0, metrics=("loss",))', terms)
    text = text.replace("FedAvg(", "FedAvg(min_train_nodes=4, min_available_nodes=4, ")
    server.write_text(f"from fl.flower.privacy import PrivacySection\n{text}")
    done = fl("run", "start", str(app), "-c", "rounds=2", home=centre.home.path)
    assert "the line has slope" in done.stdout, done.stderr
    assert "'epsilon'" in done.stdout
    ledgers = [Ledger(path).read() for path in centre.folder.glob("site-*/**/" + FILE)]
    assert [list(ledger.runs.values())[-1].answers for ledger in ledgers] == [2] * 4
