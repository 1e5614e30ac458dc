"""The fleet's policy file is for a site that has had no policy of its owner."""

import json

import pytest

from tests.support.fleet import made
from tests.support.policies import OPEN

pytestmark = pytest.mark.extended

CONFIG_MAP = "configmap/fl-site-policy"


def test_a_lost_config_map_is_not_replaced_by_the_fleets_policy(tmp_path):
    made.sandbox_bundle(tmp_path)
    (tmp_path / "policy.toml").write_text(OPEN)
    session = made.sandboxes(tmp_path, {"berlin": {"policy": "policy.toml"}})
    host = session.host("berlin")

    def has_config_map_after(*actions):
        with session.connect(executes=True) as connections:
            for action in actions:
                (answer,) = connections.each(["berlin"], action, parallel=1)
                assert answer.ok, answer.error
        return CONFIG_MAP in host.state["objects"]

    def delete_config_map(*secret_keys):
        state = host.state
        del state["objects"][CONFIG_MAP]
        secret = {"kind": "Secret", "metadata": {"name": "fl-site-identity"}, "data": dict.fromkeys(secret_keys, "")}
        state["objects"]["secret/fl-site-identity"] = secret
        host.file("var/lib/doubles/state.json").write_text(json.dumps(state))

    assert has_config_map_after("stage", "release")
    delete_config_map("site.toml", "had-policy-v3", "initial-policy.toml")
    assert has_config_map_after("release")
    delete_config_map("site.toml", "had-policy-v3")
    assert not has_config_map_after("release")
