"""The real federation of ``make test``: a centre and three sites train with secure aggregation."""

import json
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from fl.arrays import ArrayFile
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from tests.support.up import Up, fl

pytestmark = pytest.mark.federation

RUN = {"run": {"rounds": 1, "seed": 3}, "task": {"name": "digits", "network": "mlp"}, "round": {"min_online": 3}}


def train(home, config):
    (home.parent / "run.toml").write_text(tomli_w.dumps(config))
    done = fl("run", "start", home.parent / "run.toml", "--json", home=home)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])


def model(journal, number):
    with ArrayFile(model_path(journal, number)) as file:
        return file.vector_P.copy()


def test_a_secure_round_gives_the_model_of_a_plain_round_and_stores_no_update(tmp_path):
    federation = Up(tmp_path / "home", "--num-sites", "3", "--task", "digits")
    try:
        secure, plain = train(federation.home, RUN), train(federation.home, RUN | {"secagg": False})
    finally:
        federation.end()
    assert load_state(secure).rounds[1].sum.survivors == ("site-1", "site-2", "site-3")
    assert not list(secure.rglob("update-site*"))
    np.testing.assert_allclose(model(secure, 1), model(plain, 1), atol=1e-4)
    assert np.abs(model(plain, 1) - model(plain, 0)).max() > 1e-2
