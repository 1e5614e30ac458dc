"""``fl site model``, and the served models in ``fl site status``."""

import dataclasses

import numpy as np
import pytest

from fl.serving.credentials import WatchedFiles, read_tokens
from tests.support.artifacts import INPUTS
from tests.support.model_server import request
from tests.support.owner import Owner
from tests.support.serving_site import ALIAS, KEY, ServingSite, artifact


@pytest.fixture
def owner(tmp_path, capsys):
    return Owner(tmp_path, capsys)


@pytest.fixture
def site(owner, tmp_path, monkeypatch):
    """A running site with version 2 active and version 1 retained. It ticks while a command waits."""
    with ServingSite(tmp_path) as site:
        site.start_server()
        site.allow(share_metrics=False)
        site.release(1)
        site.release(2)
        site.answer_commands(monkeypatch)
        yield site


def test_a_site_without_serving_says_how_to_opt_in(owner):
    assert "opt in with [serving]" in owner.run("model", "status")
    assert owner.json("model", "status") == {"models": []}
    assert "this site serves no model" in owner.run("model", "rollback", ALIAS, status=2)
    assert "model" not in owner.run("status", status=4).replace(str(owner.directory), "")


def test_the_owner_sees_metrics_and_drift_that_the_centre_does_not_and_can_reset_the_baseline(owner, site):
    def send(mean):
        site.post({"age": np.random.default_rng(mean).normal(mean, 10, 500).tolist(), "ward": ["surgery"] * 500})
        site.tick()

    send(60)
    send(80)
    assert (site.served.requests, site.served.drift) == (None, None)
    assert "model production v2 active, v1 retained, 2 requests, 0 errors" in owner.run("status", status=4)
    assert "drift: age, score" in owner.run("model", "status")
    assert "ward 0.00 stable" in owner.run("model", "status", ALIAS)
    assert owner.run("model", "reset-baseline", ALIAS) == "reset the drift baseline of production"
    site.tick()
    assert "age baseline has 0 of 500 rows" in owner.run("model", "status", ALIAS)
    send(81)
    send(82)
    (model,) = owner.json("model", "status")["models"]
    assert (model["drift"], model["features"][0]["psi"] > 0) == ([], True)


def test_the_owner_rolls_back_without_the_centre(owner, site):
    assert "did you mean production?" in owner.run("model", "rollback", "prodution", status=2)
    assert "version 7 of production is not in use" in owner.run(
        "model", "rollback", ALIAS, "--model-version", 7, status=2
    )
    assert owner.run("model", "rollback", ALIAS) == "rolled back v2 of production; v1 is active"
    assert (site.answering(), site.served.state, site.served.reason) == (1, "rolled_back", "the owner's decision")
    assert "add --model-version 1" in owner.run("model", "rollback", ALIAS, status=2)
    assert "no version is active" in owner.run("model", "rollback", ALIAS, "--model-version", 1)
    assert site.answering() is None


def test_the_owner_sees_every_change_of_a_declared_schema_and_accepts_it(owner, site):
    assert "no version of production awaits" in owner.run("model", "accept", ALIAS, status=2)
    release, file = artifact(site.directory, 3, inputs=INPUTS[:1], classes=("no", "yes"))
    site.controller.install(dataclasses.replace(release, format=2, has_new_schema=True), file, key=KEY)
    site.tick(3, elapsed_s=3600)
    changes = (
        "the output changes from the classes [0, 1] to the classes ['no', 'yes']; the new model lacks the input ward"
    )
    assert f"(fl site model accept production): {changes}" in owner.run("model", "status")
    assert "v3 of production awaits your acceptance" in owner.run(
        "model", "accept", ALIAS, "--model-version", 2, status=2
    )
    response = site.servers["127.0.0.1"][0].http.post(f"/v2/models/{ALIAS}/infer", json=request())
    assert (site.tick().state, response.json()["model_version"]) == ("waiting", "2")
    assert owner.json("model", "accept", ALIAS) == {"message": f"accepted v3 of production: {changes}"}
    assert (site.tick().state, site.answering(columns={"age": [61.0]})) == ("active", 3)
    assert owner.run("model", "rollback", ALIAS) == "rolled back v3 of production; v2 is active"
    assert site.answering() == 2


@pytest.mark.parametrize("command", [["accept"], ["reset-baseline"], ["rollback"]])
def test_the_json_of_a_request_to_a_stopped_site_says_that_it_is_pending(owner, site, command):
    release, file = artifact(site.directory, 3, inputs=INPUTS[:1])
    site.controller.install(dataclasses.replace(release, format=2, has_new_schema=True), file, key=KEY)
    site.tick(3, elapsed_s=3600)
    site.home.status.unlink()
    assert owner.json("model", *command, ALIAS)["message"].startswith("the request is recorded")


def test_only_the_owner_is_told_of_a_token_file_that_cannot_be_used(owner, site):
    server = site.servers["127.0.0.1"][0]
    (tokens := site.directory / "tokens").write_text("ehr: one\n")
    server._watched.append(watched := WatchedFiles("tokens", tokens, apply=lambda: read_tokens(tokens)))
    tokens.write_text("ehr:\n")
    watched.poll()
    assert not watched.problem  # the file may be half-written
    watched.poll()
    assert site.tick().reason == ""
    assert "keeps its previous tokens: line 1 of" in owner.run("model", "status")


def test_a_rollback_at_a_stopped_site_takes_effect_when_it_starts(owner, site):
    site.home.status.unlink()
    assert "the site is not running" in owner.run("model", "status")
    for _ in range(2):
        assert "takes effect as soon as" in owner.run("model", "rollback", ALIAS)
    site.restart()
    assert (site.tick().active, site.answering()) == (1, 1)


@pytest.mark.parametrize(
    ("table", "message"),
    [('address = "localhost"', "has no port"), ('tls_cert = "a.pem"', "set both"), ("idle_unload_s = -1", "at least")],
)
def test_invalid_settings_are_named(owner, table, message):
    owner.configure(f"[serving]\n{table}\n")
    assert message in owner.run("model", "status", status=2)
