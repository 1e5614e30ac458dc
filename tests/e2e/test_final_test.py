"""A script's study at sites with the default policy: a final test, a threshold, baselines and an external site."""

import concurrent.futures
import contextlib
import json
import shutil
from pathlib import Path

import pytest

import fl as library
from edge.home import Home
from edge.owner.approvals import decisions, pending
from fl.journal.event_log import load_state
from fl.policy.loader import Policy
from tests.e2e.test_site_state import pods  # noqa: F401  # a fixture
from tests.simulations.test_study import values
from tests.support import egress
from tests.support import overfitting_study as studies
from tests.support.overfitting_study import EXTERNAL, SITES
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.timeout(900)]


class DefaultCentre(RealCentre):
    policy = None


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):  # noqa: F811
    """One of the training sites, and the external site, run their tasks in pods."""
    centre = DefaultCentre(tmp_path_factory.mktemp("final-test"), sites=0)
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        run = studies.RUN.replace("rounds = 30", "rounds = 12") + f"[round]\nsites = {json.dumps(SITES)}\n"
        run += '[code]\nrequirements = ["numpy"]\n'  # whose check needs no approval of its own
        studies.write_project(centre.folder / "project", run=run)
        for site in (*SITES, EXTERNAL):
            shutil.copytree(centre.folder / "project/sites" / site, centre.folder / site / "data")
            settings = {"pods": pods.config_for(centre.folder / site)} if site in (SITES[-1], EXTERNAL) else {}
            centre.start_site(site, **settings)
        centre.wait(lambda: len(online_nodes(centre.home)) == 4, "the sites")
        centre.wait((centre.home.path / "secagg/roster.json").exists, "the roster")
        yield centre


def approve(centre, site):
    home = Home(centre.folder / site)
    (entry,) = centre.wait(lambda: pending(home), f"the study at {site}")
    decisions.approve(home, Policy.from_file(home.policy), entry, "2999-01-01", accept_risk=True)
    return entry


def run(centre, *arguments):
    done = fl(*arguments, "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.fixture(scope="module")
def journal(centre):
    """The external owner sees the study at once, but decides after the table, while the centre is down."""
    journal = Path(run(centre, "run", "start", centre.folder / "project/run.toml", "--detach")["journal"])
    centre.wait(lambda: pending(Home(centre.folder / EXTERNAL)), "the study at the external site")
    for site in SITES:
        assert approve(centre, site).scope.only_tests is None
    centre.wait(lambda: load_state(journal).evidence and load_state(journal).suspended, "the wait for the owner")
    centre.crash()
    assert approve(centre, EXTERNAL).scope.only_tests == f"the one that run {journal.name} chooses"
    centre.start()
    centre.wait(lambda: load_state(journal).ended, "the run")
    return journal


def test_the_tables_are_those_of_the_pooled_data(centre, journal):
    state = load_state(journal)
    number, weights = studies.train(SITES, rounds=12)
    point = state.evidence.operating_point
    assert (state.status, state.evidence.round) == ("completed", number)
    assert point.achieved == pytest.approx(
        studies.metrics(weights, point.threshold, SITES, "validation")["sensitivity"]
    )
    assert point.achieved == pytest.approx(0.85, abs=0.015)
    assert values(state.evidence.intervals) == pytest.approx(studies.metrics(weights, point.threshold, SITES), abs=1e-3)
    expected = studies.metrics(weights, point.threshold, [EXTERNAL])
    assert values(state.external[EXTERNAL].intervals) == pytest.approx(expected, abs=1e-3)
    assert state.evidence.baseline.metrics["specificity"].difference.lower > 0
    with library.connect(home=centre.home.path) as federation:
        assert federation.attach(journal.name).metrics == values(state.evidence.intervals)
    requests = {entry["request"] for entry in egress.entries(Home(centre.folder / EXTERNAL), "reply")}
    assert not any("train" in request or "secagg" in request for request in requests)


def test_the_registered_result_is_tested_again_at_its_threshold(centre, journal):
    state = load_state(journal)
    model = str(max(run(centre, "run", "show", journal.name)["models"]))
    card = fl("model", "show", model, home=centre.home.path).stdout
    assert "loss, sites" in card
    assert "accuracy, sites" not in card  # the rounds have measured it without the threshold
    (found,) = run(centre, "model", "evaluate", model, "--test")["models"]
    assert found["threshold"] == state.evidence.operating_point.threshold
    assert found["metrics"] == pytest.approx(values(state.evidence.intervals))

    with concurrent.futures.ThreadPoolExecutor() as pool:
        asking = pool.submit(run, centre, "model", "evaluate", model, "--external", EXTERNAL)
        assert approve(centre, EXTERNAL).scope.only_tests == f"model {model}"
        (found,) = asking.result()["models"]
    assert found["metrics"] == pytest.approx(values(state.external[EXTERNAL].intervals))
