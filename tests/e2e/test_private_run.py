"""A run with differential privacy at real sites: they pay, and the centre's tables say what was told."""

from __future__ import annotations

import pytest
from sqlalchemy import select

from fl.privacy.ledger import FILE, Ledger
from fl.rounds.config import RunConfig
from fl.rounds.journal import load_state
from server.commands import data_client, model_client, run_client
from server.store import Store
from server.store.tables import Metric
from tests.support.control_room import Room

pytestmark = [pytest.mark.federation, pytest.mark.timeout(600)]


def test_real_sites_pay_for_what_a_run_learns_of_their_records(tmp_path, capsys):
    room = Room(tmp_path, sites=4)
    try:
        for mode in ("distributed", "local"):
            config = {
                "run": {"name": mode, "rounds": 2},
                "task": {"name": "digits", "network": "linear"},
                "training": {"learning_rate": 0.5},
                "round": {"min_online": 4, "quorum": 1.0},
                "privacy": {"epsilon": 4.0, "mode": mode},
                **({"secagg": {}} if mode == "distributed" else {}),
            }
            with room.client() as client:
                name = client.start_run(config=config)
                room.wait(lambda name=name, client=client: client.run(name).row.state == "completed", mode)
            told = load_state(room.home.runs / name).rounds[2].committed.metrics["epsilon"]
            assert 0 < told < 4
            with Store(room.home.store).read() as session:
                shown = session.scalars(select(Metric.value).where(Metric.name == "epsilon")).all()
            assert told in shown
            with room.client() as client:
                run_client.show(client, name, as_json=False)
                _, found = model_client.evaluate(client, [f"{name}@2"])
                assert found["models"][0]["margins"]["loss"] > 0
                asked = RunConfig.from_dict({**config, "measure": {"question": "statistics"}})
                data_client.describe(client, tmp_path / "run.toml", asked, as_json=False)
            said = capsys.readouterr()
            assert "ε ≤ 4 at δ = 1e-5 for each record" in said.out
            assert "the sites have paid ε ≤ 1 " in said.err
        for path in room.folder.glob("site-*/**/" + FILE):
            assert [run.answers for run in Ledger(path).read().runs.values()] == [2, 1, 1] * 2
        assert len(list(room.folder.glob("site-*/**/" + FILE))) == 4
    finally:
        room.end()
