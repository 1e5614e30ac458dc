"""A stored configuration has two keys under other names than a user's file."""

import pytest

from fl.errors import ConfigError
from fl.runfile import RunConfig
from simulations.scenario import Scenario

FILE = '[task]\nname = "digits"\n[privacy]\nepsilon = 4.0\nmode = "local"\n{} = 0.5\n[scenario]\n{} = "much"\n'


def test_the_stored_names_are_stable_and_load(tmp_path):
    (file := tmp_path / "run.toml").write_text(FILE.format("query_epsilon", "description"))
    stored = Scenario.from_file(file).to_dict()
    assert (stored["privacy"]["question_epsilon"], stored["scenario"]["teaches"]) == (0.5, "much")
    assert Scenario.from_dict(stored).to_dict() == stored


@pytest.mark.parametrize("cls", [RunConfig, Scenario])
@pytest.mark.parametrize(
    ("keys", "meant"),
    [
        (("question_epsilon", "description"), "privacy.query_epsilon"),
        (("query_epsilon", "teaches"), "scenario.description"),
    ],
)
def test_a_users_file_needs_the_documented_names(tmp_path, cls, keys, meant):
    (file := tmp_path / "run.toml").write_text(FILE.format(*keys))
    with pytest.raises(ConfigError, match=r"run\.toml: unknown key") as caught:
        cls.from_file(file)
    assert caught.value.hint == f"did you mean {meant}?"
