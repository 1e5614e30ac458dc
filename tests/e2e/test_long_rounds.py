"""Slow and shared sites in a real federation. The deadlines of 120 s are scaled to 4 s."""

import json
import shutil
from pathlib import Path

import pytest
import tomli_w

from fl.journal.event_log import load_state
from tests.support.up import Up, fl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.extended]

TASK = Path(__file__).parents[1] / "support" / "sleeping_task.py"
SCALED = {"deadline_min_s": 4.0, "min_online": 4}
POOLED_LOSS = (300 * 0.7**2 + 700 * 0.3**2) / 1000
both_modes = pytest.mark.parametrize("mode", [{"secagg": False}, {}], ids=["plain", "secure"])


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    federation = Up(tmp_path_factory.mktemp("long") / "home", "--num-sites", "4")
    yield federation.home
    federation.end()


@pytest.fixture
def start(home, tmp_path):
    def submit(rounds, task, **tables):
        shutil.copy(TASK, tmp_path)
        config = {
            "run": {"rounds": rounds, "trial": False},
            "task": {"name": "sleeping_task:Sleeping", **task},
            "round": SCALED,
        }
        (tmp_path / "run.toml").write_text(tomli_w.dumps(config | tables))
        done = fl("run", "start", tmp_path / "run.toml", "--detach", "--json", home=home)
        assert done.returncode == 0, done.stderr
        return Path(json.loads(done.stdout)["journal"])

    return submit


def ended(journal):
    wait_until(lambda: load_state(journal).ended, 280)
    return load_state(journal)


def check(journal, *survivors, status="completed"):
    state = ended(journal)
    assert state.status == status, state.ended
    rounds = [state.rounds[number + 1] for number in range(len(survivors))]
    assert [(len(entry.opened), len(entry.closed.survivors)) for entry in rounds] == [(1, n) for n in survivors]
    assert rounds[-1].evaluated["sites"].metrics["loss"] == pytest.approx(POOLED_LOSS, abs=1e-3)
    return rounds


def test_the_last_secure_evaluation_includes_the_slow_site(start):
    check(start(1, {"large_evaluation_s": 30.0}, secagg={}), 4)


@both_modes
def test_a_slow_site_that_fails_in_the_first_round_trains_in_the_second(start, mode):
    check(start(2, {"large_s": 25.0, "fails_once": True}, **mode), 3, 4)


@both_modes
def test_a_run_waits_while_its_sites_train_for_another(home, start, mode):
    short = start(1000, {"small_s": 2.0, "large_s": 2.0}, **mode)  # it must outlast the other run's submission
    try:
        wait_until(lambda: load_state(short).committed_rounds, 200)
        check(start(1, {"small_s": 40.0, "large_s": 40.0}, secagg=False), 4)
        last = max(6, load_state(short).committed_rounds + 1)
        wait_until(lambda: load_state(short).committed_rounds > last, 280)  # by then, the last one is evaluated
    finally:
        fl("run", "stop", short.name, home=home)
    rounds = check(short, *[4] * last, status="stopped")
    assert any(
        event.waited_s > entry.opened[0].deadline_s
        for entry in rounds
        for event in (*entry.landed.values(), *entry.stages)
    ) or any(
        event.waited_s > entry.evaluation.opened.deadline_s
        for entry in rounds
        for event in entry.evaluation.landed.values()
    )


def test_a_written_limit_ends_the_run_after_one_attempt_and_frees_the_sites(start):
    state = ended(
        start(1, {"small_s": 3000.0, "large_s": 3000.0}, round=SCALED | {"deadline_max_s": 20.0}, secagg=False)
    )
    assert "in 1 attempt" in state.ended.reason
    assert "round.deadline_max_s" in state.ended.reason
    check(start(1, {}, secagg=False), 4)
