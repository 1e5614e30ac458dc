"""The smoke test's run file selects only the canary sites."""

import tomllib

import pytest

from edge.fleet.smoke import text_for
from fl.errors import ConfigError
from fl.runfile import RunConfig

RUN = """
[run]
name = "smoke"
rounds = 1
[task]
name = "digits"
[round]
min_online = 3
cohort = 5
quorum = 0.5
"""


@pytest.fixture
def run_file(tmp_path):
    path = tmp_path / "smoke.toml"
    path.write_text(RUN)
    return path


def test_only_the_canaries_are_selected_and_counts_are_capped(run_file):
    config = RunConfig.from_dict(tomllib.loads(text_for(run_file, ["berlin", "lyon"])))
    assert config.round.sites == ("berlin", "lyon")
    assert (config.round.min_online, config.round.cohort, config.round.quorum) == (2, 2, 0.5)
    assert (config.run.name, config.run.rounds, config.task) == ("smoke", 1, {"name": "digits"})


def test_sites_that_the_file_names_stay_if_they_are_canaries(run_file):
    run_file.write_text(RUN + 'sites = ["lyon", "turin"]\n')
    config = RunConfig.from_dict(tomllib.loads(text_for(run_file, ["berlin", "lyon"])))
    assert config.round.sites == ("lyon",)
    with pytest.raises(ConfigError, match=r"has none of the sites that were upgraded, berlin"):
        text_for(run_file, ["berlin"])
