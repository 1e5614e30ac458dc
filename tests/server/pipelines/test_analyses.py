"""Analyses in the model registry and in pipelines, with in-process sites."""

import pytest

from fl.errors import ConfigError
from fl.journal.event_log import EVENTS
from fl.runfile import RunConfig
from fl.system.files.digests import is_intact
from server import backup
from server.commands.model import model_card
from server.home import Home
from server.scheduler import recover
from server.views.model import model_card as card_view
from server.views.model import models
from tests.support import pipelines
from tests.support.rounds import cohort
from tests.support.rounds.cohort import TASKS
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import WorkingSites, serve

FIFTH = {"secagg": False, "holdout": {"fraction": 0.2}}
CURVE = {"name": "kaplan_meier", "time": "days", "event": "died", "step": 30, "until": 300}
SITE_EFFECTS = TASKS["binomial"] | {"site_effects": True}


class Centre(pipelines.Centre):
    def write_data(self, rows):
        for seed, directory in enumerate(self.sites.values(), 2):
            directory.mkdir(exist_ok=True)
            cohort.table(400, seed)[:rows].to_csv(directory / "table.csv", index=False)

    def transport(self, config):
        return WorkingSites(config, self.sites)

    def card(self, reference):
        with self.store.read() as session:
            return card_view.card(session, self.home, reference, self.at_s)


@pytest.fixture
def centre(tmp_path):
    made = Centre(tmp_path)
    yield made
    made.centre.close()


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "metric"), [("cox", "c_index"), ("gbdt", "auroc")])
def test_a_pipeline_fits_again_after_the_data_has_grown_and_promotes_the_model(centre, kind, metric):
    gate = {"sites": {metric: {"at_least": 0.55}}, "against": {metric: {"at_least": -0.1}}}
    centre.apply(run={"task": TASKS[kind], **FIFTH}, min_new_data=0.1, gate=gate, promote="production")
    assert [centre.execute().state, centre.execute().state, centre.alias()] == ["succeeded", "skipped", 1]
    centre.write_data(300)
    grown = centre.execute()
    assert (grown.state, grown.previous_model, centre.alias()) == ("succeeded", 1, 2), grown.reason
    assert grown.metrics[metric] == centre.card("production").model.metrics["sites"][metric]


def test_the_card_keeps_the_summary_and_the_test_metrics_after_the_run_is_deleted(centre):
    centre.apply(run={"task": TASKS["binomial"], **FIFTH})
    centre.execute()
    name = centre.card("1").model.run
    found = answer(centre.home.runs / name)
    centre.actions.retention.delete_run(pipelines.ROOT, name)
    assert not (centre.home.runs / name / EVENTS).exists()
    card = centre.card("1")
    assert (card.fit.summary, card.model.metrics) == (found["summary"], {"sites": found["evaluation"]["metrics"]})
    rows = dict(model_card._rows(card))
    assert (rows["analysis"], rows["sites"]) == (found["title"], "site-1, site-2")
    assert (rows["examples"], rows["test set"]) == (f"{found['rows']} in the fit", f"{card.fit.test_rows} rows")
    centre.apply("monitor", model="production", gate={"sites": {"auroc": {"at_least": 0.55}}})
    centre.actions.models.set_alias(pipelines.ROOT, "production", 1)
    assert centre.execute("monitor").metrics == found["evaluation"]["metrics"]


def test_only_an_analysis_that_predicts_registers_a_model(centre):
    for name, task in {"curve": CURVE, "effects": SITE_EFFECTS, "cox": TASKS["cox"]}.items():
        config = RunConfig.from_dict({"task": task})
        serve(centre.home.runs / name, config, centre.transport(config))
    recover.adopt(centre.store, centre.home.runs)
    with centre.store.read() as session:
        assert [(row.run, row.metrics) for row in models.models(session, centre.home).items] == [("cox", {})]


def test_a_backup_restores_a_promoted_model(centre, tmp_path):
    centre.apply(run={"secagg": False, "task": TASKS["gbdt"]}, promote="production")
    centre.execute()
    card = centre.card("production")
    backup.write(centre.home, tmp_path / "backup.tar")
    backup.restore(tmp_path / "backup.tar", Home(tmp_path / "restored"))
    assert is_intact(Home(tmp_path / "restored").models / "1.safetensors", card.model.digest)


@pytest.mark.parametrize(
    ("definition", "message"),
    [
        ({"run": {"task": CURVE}}, "the task kaplan_meier has no model"),
        ({"run": {"task": SITE_EFFECTS}}, "task.site_effects has no model"),
        ({"run": {"task": TASKS["gbdt"]}, "warm_start": "production"}, "always fitted from the beginning"),
        ({"run": {"task": TASKS["cox"]}, "gate": {"sites": {"c_index": {"at_least": 0.6}}}}, "has no test set"),
    ],
)
def test_a_pipeline_that_no_execution_could_complete_is_refused(centre, definition, message):
    with pytest.raises(ConfigError, match=message):
        centre.apply(**definition)
