"""The smoke test's run file selects only the canary sites."""

import tomllib

import pytest
import tomli_w

from edge.fleet import smoke_data
from edge.fleet.smoke import text_for
from edge.owner.admission import admit
from edge.reports import dataset_check
from fl.errors import ConfigError, NotNowError
from fl.policy.loader import Policy
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.worker import Worker
from tests.support.approvals import TRAIN, a_home, a_request
from tests.support.policies import STRICT, merged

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


def test_only_a_run_on_the_synthetic_dataset_is_unmasked_without_saying_so(run_file):
    assert "secagg" not in tomllib.loads(text_for(run_file, ["berlin"]))
    run_file.write_text(smoke_data.RUN_FILE.replace("secagg = false\n", ""))
    assert tomllib.loads(text_for(run_file, ["berlin"]))["secagg"] is False


def test_a_strict_canary_trains_on_the_synthetic_dataset_unasked_but_not_on_its_records(tmp_path):
    home = a_home(tmp_path / "site", STRICT)
    (entry,) = smoke_data.added_to({}, takes_runs=True)["datasets"]
    allowed = {"smoke": entry["allow"], "records": {"categories": entry["allow"]["categories"]}}
    datasets = {}
    for name, allow in allowed.items():
        (directory := home.path / "data" / name).mkdir(parents=True)
        (directory / "points.csv").write_text(smoke_data.table())
        datasets[name] = {"path": str(directory), "population": name, "allow": allow}
    home.datasets.write_text(tomli_w.dumps({"datasets": datasets}))
    table = tomllib.loads(smoke_data.RUN_FILE)["task"]

    def train(dataset):
        admission = admit(home, home.site(), Policy.from_file(home.policy), a_request(TRAIN, table, dataset=dataset))
        task = registry.create("tabular", options(table))
        site = Site("berlin", admission.dataset.path, access=admission.access)
        return Worker(task, TrainingConfig(), site, home=home.path).answer(TRAIN, initial_arrays(task, 1))

    assert train("smoke").release.protection == "plain"
    with pytest.raises(NotNowError, match="unmasked"):
        train("records")
    assert "failed" not in {finding.status for finding in dataset_check.check(home, "smoke")}

    home.policy.write_text(merged(STRICT, "secagg.required = true"))
    assert "secagg.required" in train("smoke").failure.reason
