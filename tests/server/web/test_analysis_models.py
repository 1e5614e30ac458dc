"""The registry's pages and client for the model of an analysis, and for an analysis that has none."""

import pytest

from fl.errors import ConfigError
from fl.runfile import RunConfig
from server import web
from server.client import Client
from server.commands.model import model_client
from server.scheduler import recover
from tests.support import control_planes
from tests.support.rounds.cohort import MARKED, TASKS, Cohort
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import WorkingSites, serve


def test_the_card_shows_the_fit_and_a_run_without_a_model_says_why(tmp_path):
    cohort, control_plane = Cohort(tmp_path), control_planes.create(tmp_path)
    cohort.table = cohort.table.rename(columns={"days": "<b>days"})
    cohort.write()
    web.install(control_plane.app)
    runs = control_plane.actions.home.runs
    runs.mkdir(exist_ok=True)
    tasks = {"cox": TASKS["cox"] | {"time": "<b>days"}, "effects": TASKS["binomial"] | {"site_effects": True}}
    for name, task in tasks.items():
        config = RunConfig.from_dict({"task": task, **(MARKED if name == "cox" else {})})
        serve(runs / name, config, WorkingSites(config, cohort.directories))
    recover.adopt(control_plane.store, runs)
    http, found = control_plane.client(), answer(runs / "cox")
    card, listing = (http.get(path, headers={"accept": "text/html"}).text for path in ("/models/1", "/models"))
    c_index = f"{found['evaluation']['metrics']['c_index']:.4f}"
    assert c_index in listing
    assert all(
        text in card for text in (c_index, "&lt;b&gt;days", f"Test metrics of {found['evaluation']['rows']} rows")
    )
    assert not any(text in card for text in ("<b>days", "ound 0"))
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        assert client.model_card("1").fit.summary == found["summary"]
        with pytest.raises(ConfigError, match="run effects has estimates, but no model that predicts"):
            model_client.find(client, "effects@1")
        with pytest.raises(ConfigError, match="is an analysis, which has no rounds"):
            model_client.find(client, "cox@0")
    control_plane.store.close()
