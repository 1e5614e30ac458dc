"""Deadlines with default settings and real durations, at sites that several runs share."""

import json
import math
import random

import numpy as np
import pytest

from fl.aggregation.waiting.time_limits import written_limit_s
from fl.causes import Cause
from fl.journal import events
from fl.report.summary import summarise
from fl.runfile import RunConfig
from fl.runfile.marked_defaults import without_unwritten_deadline
from tests.support.rounds.secure_simulator import secure_config
from tests.support.rounds.shared_sites import FREEZES, HANGS, HOUR, POLL_S, RAISES, Fleet
from tests.support.rounds.simulator import run_config

ALL, OTHERS = "1234", "123"
both_modes = pytest.mark.parametrize("config_of", [run_config, secure_config], ids=["plain", "secure"])


@pytest.fixture
def fleet(tmp_path):
    return Fleet(tmp_path)


def everywhere(seconds):
    return lambda site, request: seconds


def at_site_4(*by_round, others=5.0):
    """Return durations in which the last of ``by_round`` also applies to later rounds."""
    return lambda site, request: by_round[min(request.round, len(by_round)) - 1] if site == "site-4" else others


def alone(fleet, config, training_s, **options):
    run = fleet.add(config, training_s, **options)
    fleet.finish()
    return run


def lengths_s(run):
    return np.diff([0.0, *run.times_s(events.RoundClosed)])


@both_modes
@pytest.mark.parametrize("slow_s", [130.0, 6 * HOUR])
def test_a_slow_site_that_failed_in_the_first_round_takes_part_from_the_second(fleet, config_of, slow_s):
    assert alone(fleet, config_of(3), at_site_4(RAISES, slow_s)).survivors() == [OTHERS, ALL, ALL]


@both_modes
def test_a_slow_site_that_joins_late_takes_part(fleet, config_of):
    fleet.sites["site-4"].offline = [(0.0, 8.0)]
    assert alone(fleet, config_of(4), at_site_4(HOUR)).survivors() == [OTHERS, OTHERS, ALL, ALL]


@both_modes
def test_a_site_that_becomes_slower_is_a_straggler_until_it_has_finished_once(fleet, config_of):
    run = alone(fleet, config_of(6), at_site_4(5.0, 5.0, 300.0))
    assert run.survivors() == [ALL, ALL, OTHERS, OTHERS, ALL, ALL]
    assert lengths_s(run)[2] == pytest.approx(120, abs=2)


@both_modes
@pytest.mark.parametrize("fault", [HANGS, FREEZES])
def test_a_site_that_hangs_costs_each_round_only_the_common_deadline(fleet, config_of, fault):
    run = alone(fleet, config_of(5), at_site_4(5.0, fault))
    assert run.survivors() == [ALL, *[OTHERS] * 4]
    assert lengths_s(run)[1:] == pytest.approx(120, abs=7)


def test_a_silent_site_without_a_history_is_given_an_hour(fleet):
    assert lengths_s(alone(fleet, run_config(1), at_site_4(FREEZES))) == pytest.approx(HOUR, abs=1)


@both_modes
def test_an_attempt_waits_for_all_sites_if_they_all_slow_down(fleet, config_of):
    run = alone(fleet, config_of(2), lambda site, request: 5.0 if request.round == 1 else HOUR + 200 * int(site[-1]))
    assert run.survivors() == [ALL, ALL]
    assert not run.times_s(events.RoundAbandoned)


@both_modes
def test_a_site_that_works_for_ever_is_cut_off_once_and_the_reason_names_the_setting(fleet, config_of):
    run = alone(fleet, config_of(3), at_site_4(HANGS))
    assert lengths_s(run) == pytest.approx([12 * HOUR, 120, 120], abs=7)
    assert run.state.never_trained == {
        "site-4": "was still working after 12 h 00 min, the limit of round.deadline_max_s"
    }


@both_modes
def test_a_slow_site_that_hung_once_returns(fleet, config_of):
    assert alone(fleet, config_of(5), at_site_4(HANGS, 200.0)).survivors() == [OTHERS, OTHERS, ALL, ALL, ALL]


def test_a_hanging_task_is_cancelled_when_the_quorum_needs_its_site(fleet):
    fleet.sites["site-1"].offline = [(100.0, math.inf)]
    run = alone(fleet, run_config(3, round={"quorum": 3}), at_site_4(5.0, HANGS, 5.0))
    assert run.survivors() == [ALL, OTHERS, "234"]
    assert run.ended_s < 400


@both_modes
def test_a_written_limit_that_no_site_meets_fails_after_one_attempt_and_is_named(fleet, config_of):
    run = alone(fleet, config_of(round={"deadline_max_s": HOUR}), everywhere(70 * 60.0))
    assert run.ended_s == pytest.approx(HOUR, abs=2)
    assert "was still working after 1 h 00 min, the limit of round.deadline_max_s" in run.error.message
    assert "a higher round.deadline_max_s" in run.error.hint


@both_modes
@pytest.mark.parametrize(("key", "length_s"), [("deadline_s", 200), ("deadline_max_s", 200), ("linger_s", 205)])
def test_written_settings_close_a_round_although_a_site_is_working(fleet, config_of, key, length_s):
    run = alone(fleet, config_of(1, round={key: 200.0}), at_site_4(HOUR))
    assert run.survivors() == [OTHERS]
    assert lengths_s(run) == pytest.approx(length_s, abs=2)


@pytest.mark.parametrize("key", ["deadline_s", "deadline_max_s", "linger_s"])
def test_written_settings_include_the_time_behind_another_run(fleet, key):
    fleet.add(run_config(1), at_site_4(HOUR))
    run = alone(fleet, run_config(1, round={key: 200.0}), everywhere(1.0), starts_s=10.0)
    assert run.survivors() == [OTHERS]
    assert run.ended_s == pytest.approx(210, abs=2)


@pytest.mark.parametrize("table", [{}, {"deadline_max_s": HOUR}, {"deadline_max_s": 12 * HOUR}])
def test_a_stored_or_submitted_run_remembers_whether_its_limit_was_written(table):
    stored = json.loads(json.dumps(run_config(round=table).to_dict()))
    submitted = without_unwritten_deadline(stored)
    assert "deadline_grows" not in submitted["round"]
    for tables in (stored, submitted):
        assert written_limit_s(RunConfig.from_dict(tables).round) == table.get("deadline_max_s", math.inf)
    stored["round"]["deadline_max_s"] = 500.0
    assert written_limit_s(RunConfig.from_dict(stored).round) == 500


@both_modes
def test_the_long_task_of_another_run_only_delays_a_run(fleet, config_of):
    short = fleet.add(config_of(6), everywhere(15.0))
    long = alone(fleet, run_config(3), everywhere(420.0), starts_s=20.0)
    assert short.survivors() + long.survivors() == [ALL] * 9
    assert {opened.deadline_s for number in range(2, 7) for opened in short.state.rounds[number].opened} == {120}
    assert max(lengths_s(short)) < 420 + 15 + POLL_S  # not one long task for each stage


def test_a_site_that_evaluates_for_longer_than_it_trains_is_in_every_evaluation(fleet):
    run = alone(fleet, run_config(3, evaluation={}), everywhere(5.0), evaluation_s=at_site_4(HOUR))
    assert [run.state.rounds[number].evaluated["sites"].sites for number in (1, 2, 3)] == [4, 4, 4]
    assert summarise(run.state, run.config.to_dict(), run.directory).best.caveat is None


def test_a_straggler_of_the_last_round_evaluates_its_model(fleet):
    run = alone(fleet, run_config(2, evaluation={}), at_site_4(5.0, HANGS))
    assert run.survivors() == [ALL, OTHERS]
    assert run.state.rounds[2].evaluated["sites"].sites == 4


def test_the_best_round_says_that_its_evaluation_lacks_a_site(fleet):
    run = alone(fleet, run_config(2, evaluation={"cohort": 4}), everywhere(5.0), evaluation_s=at_site_4(1.0, RAISES))
    best = summarise(run.state, run.config.to_dict(), run.directory).best
    assert best.round == 2
    assert str(best).endswith("the rounds were evaluated at different sites, this one without site-4)")


def test_a_straggler_keeps_working_while_the_others_work_beyond_the_common_deadline(fleet):
    run = alone(fleet, run_config(6, evaluation={}), at_site_4(1200.0, 5 * HOUR, others=4200.0))
    assert run.survivors() == [ALL, OTHERS, OTHERS, ALL, ALL, ALL]  # two rounds with evaluations take 4 h 20 min


@both_modes
def test_a_straggler_keeps_working_while_the_others_are_queued(fleet, config_of):
    fleet.add(run_config(20, round={"sites": ["site-1", "site-2", "site-3"]}), everywhere(420.0))
    survivors = alone(fleet, config_of(12), at_site_4(60.0, 3000.0, others=60.0)).survivors()
    assert (survivors[1], survivors[-1]) == (OTHERS, ALL)


@both_modes
def test_a_written_linger_also_limits_evaluations_and_stages_at_a_busy_site(fleet, config_of):
    fleet.add(run_config(1), at_site_4(2 * HOUR))
    config = config_of(3, round={"linger_s": 10.0}, evaluation={"sites_every": int(config_of is run_config)})
    run = alone(fleet, config, everywhere(5.0), starts_s=10.0)
    assert run.survivors() == [OTHERS] * 3
    assert run.ended_s < 10 + 3 * (120 + 20)


def test_a_busy_site_that_has_not_trained_does_not_hold_up_the_last_masked_evaluation(fleet):
    fleet.add(run_config(1), at_site_4(2 * HOUR))
    config = secure_config(2, round={"linger_s": 10.0}, evaluation={"sites_every": 1})
    assert alone(fleet, config, everywhere(5.0), starts_s=10.0).ended_s < HOUR


def test_a_secure_attempt_that_cannot_succeed_does_not_wait_for_the_training(fleet):
    def training_s(site, request):
        return RAISES if (site, request.attempt) == ("site-1", 1) else 6 * HOUR

    run = alone(fleet, secure_config(1, round={"quorum": 4}), training_s)
    assert run.survivors() == [ALL]
    assert run.ended_s == pytest.approx(7 * HOUR, abs=5)


@both_modes
def test_an_attempt_is_not_repeated_if_it_needs_a_site_that_has_reached_the_limit(fleet, config_of):
    run = alone(fleet, config_of(round={"quorum": 4}), at_site_4(13 * HOUR))
    assert run.ended_s == pytest.approx(12 * HOUR, abs=2)
    assert "round.deadline_max_s" in run.error.message


def random_run(fleet, rng, faulty):
    """Add a run on five of the six sites. Each site has its own speed, between 1 s and 6 h, and one has faults."""
    sites = sorted(rng.sample(sorted(fleet.sites), 5))
    typical_s = math.exp(rng.uniform(0, math.log(6 * HOUR)))
    usual_s = {site: min(6 * HOUR, typical_s * rng.choice([1, 1, 2, 30])) for site in sites}

    def training_s(site, request):
        if site == faulty and rng.random() < 0.3:
            return rng.choice([RAISES, RAISES, HANGS, FREEZES, 10 * usual_s[site]])
        return usual_s[site] * rng.uniform(0.7, 1.0)

    config_of = rng.choice([run_config, secure_config])
    evaluation = {"sites_every": int(config_of is run_config)}
    config = config_of(4, round={"sites": sites}, evaluation=evaluation)
    fleet.add(config, training_s, evaluation_s=lambda site, request: usual_s[site] / 10, starts_s=rng.uniform(0, 600))


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 30))]


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_concurrent_runs_complete_with_every_healthy_site_in_every_round(tmp_path, seed):
    rng = random.Random(seed)
    fleet = Fleet(tmp_path, 6)
    faulty, late = rng.sample(sorted(fleet.sites), 2)
    joins_s = rng.uniform(0, 2 * HOUR)
    fails_s = rng.uniform(0, 12 * HOUR)
    fleet.sites[late].offline = [(0.0, joins_s)]
    outage_s = rng.choice([90.0, HOUR, math.inf])
    fleet.sites[faulty].offline = [(fails_s, fails_s + outage_s)]
    for _ in range(4):
        random_run(fleet, rng, faulty)
    fleet.finish()
    for run in fleet.runs:
        if outage_s == math.inf and run.error:  # the final figures need every site that has trained
            assert (run.error.cause, f"{faulty} is offline" in run.error.message) == (Cause.FINAL_STEP, True)
        else:
            assert run.state.status == "completed", run.error
        opened_s = {one.event.round: one.clock_s for one in run.records if isinstance(one.event, events.RoundOpened)}
        for number in range(1, 5):
            excused = {faulty} if opened_s[number] >= joins_s else {faulty, late}
            healthy = set(run.config.round.sites) - excused
            entry = run.state.rounds[number]
            assert healthy <= set(entry.closed.survivors)
            assert run.config.secagg or healthy <= entry.evaluation.landed.keys()
