"""A pipeline with secure aggregation on a real federation, whose centre misses its schedule and crashes."""

import pytest

from server.store.tables import Pipeline
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = pytest.mark.federation

DEFINITION = {
    "schedule": "@yearly",
    "min_new_data": 0.1,
    "run": {
        "run": {"name": "secure", "rounds": 3},
        "task": {"name": "digits", "network": "linear"},
        "training": {"learning_rate": 0.5},
        "round": {"min_online": 3},
        "evaluation": {"sites_every": 0},
    },
    "gate": {"sites": {"accuracy": {"at_least": 0.5}}},
    "promote": "production",
}


@pytest.fixture
def centre(tmp_path):
    made = RealCentre(tmp_path, sites=3)
    yield made
    made.end()


@pytest.mark.extended
def test_a_secure_pipeline_catches_up_once_and_promotes_despite_crashes(centre):
    def history():
        with centre.client() as client:
            return client.executions("digits")

    def crash():
        centre.crash()
        (centre.home.path / "control.json").unlink(missing_ok=True)

    centre.wait(lambda: len(online_nodes(centre.home)) == 3, "the sites")
    with centre.client() as client:
        client.apply_pipelines({"digits": DEFINITION})
    crash()
    store = centre.home.open_store()
    with store.write() as session:  # as if the centre had been down since 2020
        session.get_one(Pipeline, 1).next_s = 1_577_836_800.0
    store.close()
    centre.start()
    centre.wait(lambda: any(len(one.runs) > 1 or one.finished_s for one in history()), "the training")
    crash()
    centre.start()
    centre.wait(lambda: history()[0].finished_s, "the execution")

    (execution,) = history()
    assert (execution.state, execution.reason) == ("succeeded", "model 1 was promoted to production")
    assert [run.stage for run in execution.runs] == ["data_check", "train", "gate"]
    with centre.client() as client:
        assert len(list(centre.home.runs.iterdir())) == 3
        assert all(client.run(run.run).config["secagg"] for run in execution.runs)
        assert client.model("production").number == 1
        client.trigger_pipeline("digits")
    centre.wait(lambda: history()[0].finished_s, "the second execution")
    assert history()[0].state == "skipped", history()[0].reason
