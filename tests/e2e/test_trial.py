"""The trial before round 1, at deployed sites with secure aggregation."""

import json
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from edge.home import Home
from edge.owner.approvals import store
from fl.journal import events
from fl.journal.event_log import load_state, read
from tests.simulations.test_script import final_model
from tests.support import egress
from tests.support.policies import STRICT
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.script_projects import SCRIPT, SIZES, federated_average, script, table_of
from tests.support.task_projects import write
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("trial"), sites=0)
    try:
        centre.start_sites({site: {} for site in SIZES})
        for site in SIZES:
            np.save(centre.folder / site / "data/table.npy", table_of(site))
        centre.wait(lambda: online_nodes(centre.home) == set(SIZES), "the sites")
        yield centre
    finally:
        centre.end()


def start(centre, folder, source, **tables):
    config = {"run": {"rounds": 2}, "task": {"name": "train.py", "arguments": "--data {data}"}, "secagg": {}} | tables
    write(folder, {"train.py": source, "run.toml": tomli_w.dumps(config)})
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])


def run(centre, folder, source, **tables):
    journal = start(centre, folder, source, **tables)
    centre.wait(lambda: load_state(journal).ended, "the run")
    return journal


def trials(journal):
    return [record.event for record in read(journal) if isinstance(record.event, events.TrialEnded)]


def test_the_model_is_the_same_with_and_without_a_trial(centre, tmp_path):
    tried = run(centre, tmp_path, SCRIPT)
    assert trials(tried) == [events.TrialEnded(findings=dict.fromkeys(SIZES, "passed"), is_passed=True)]
    untried = run(centre, tmp_path, SCRIPT, run={"rounds": 2, "trial": False})
    assert not trials(untried)
    np.testing.assert_array_equal(final_model(tried), final_model(untried))
    np.testing.assert_allclose(final_model(tried), federated_average(2), atol=1e-4)
    for site in SIZES:
        requests = [entry["request"] for entry in egress.entries(Home(centre.folder / site), "reply")]
        assert requests.count("trial") == 1


def test_a_wrong_metric_name_ends_a_run_whose_epoch_takes_an_hour(centre, tmp_path):
    source = script(inside="__import__('time').sleep(3600)")
    state = load_state(run(centre, tmp_path, source, evaluation={"best_by": "val_loss"}))
    assert state.status == "failed"
    assert "the evaluation had no metric val_loss to choose the best round at north, south, west" in state.ended.reason
    assert not any(entry.opened for entry in state.rounds.values())


def test_the_approval_of_a_masked_study_covers_its_trial_which_has_the_pooled_values(centre, tmp_path):
    homes = [Home(centre.folder / site) for site in SIZES]
    for home in homes:
        home.policy.write_text(STRICT)
    source = script(before="from fedfleet_script import pooled; scale = pooled('scale', mean_and_std=train)")
    journal = start(centre, tmp_path, source.replace("table[:5]", "table[:15]"), evaluation={"best_by": "loss"})
    for home in homes:
        (study,) = centre.wait(lambda home=home: store.pending(home), "the study")
        assert not trials(journal)
        done = fl("site", "study", "approve", study.id, "--until", "2999-01-01", "--accept-risk", home=home.path)
        assert done.returncode == 0, done.stderr
    centre.wait(lambda: load_state(journal).ended, "the run")
    assert trials(journal) == [events.TrialEnded(findings=dict.fromkeys(SIZES, "passed"), is_passed=True)]
    assert load_state(journal).status == "completed"
