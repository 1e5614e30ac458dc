"""``fl site model``, and the served models in ``fl site status``."""

import numpy as np
import pytest

from tests.support.owner import Owner
from tests.support.serving_site import ALIAS, ServingSite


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
    assert "version 7 of production is not in use" in owner.run("model", "rollback", ALIAS, "--version", 7, status=2)
    assert owner.run("model", "rollback", ALIAS) == "rolled back v2 of production; v1 is active"
    assert (site.answering(), site.served.state, site.served.reason) == (1, "rolled_back", "the owner's decision")
    assert "add --version 1" in owner.run("model", "rollback", ALIAS, status=2)
    assert "no version is active" in owner.run("model", "rollback", ALIAS, "--version", 1)
    assert site.answering() is None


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
