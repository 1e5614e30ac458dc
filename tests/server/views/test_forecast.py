"""Forecasts from histories whose times are simple enough to calculate the expected values by hand."""

import contextlib
import dataclasses
import datetime
import json
import logging
import math
import time

import pytest
from sqlalchemy import select
from typer.testing import CliRunner

from fl.errors import ConfigError
from fl.link.report import OfferedDataset, SiteReport
from fl.report.prices import Prices
from fl.runfile import RunConfig
from server import web
from server.client import Client
from server.commands import connect
from server.commands import run as run_commands
from server.store.tables import Run, Site, Use
from server.views.forecast import recorder, simulation
from server.views.forecast.backtest import backtest
from server.views.forecast.estimate import forecast
from server.views.forecast.result import parse_stored
from server.views.run import run_list
from tests.support import control_planes

HOUR_S, DAY_S, MIB = 3600.0, 86_400.0, 1 << 20
NOW_S = datetime.datetime(2026, 3, 2, tzinfo=datetime.UTC).timestamp()  # a Monday at midnight
TRAINING_S = {"north": 10.0, "south": 20.0, "west": 50.0}
TRANSFER_S, STARTUP_S, GAP_S = 2.0, 5.0, 1.0
ROUND_S = 50.0 + TRANSFER_S + GAP_S
SECURE = {"secagg": {}}


def config_of(rounds=10, **tables):
    defaults = {"task": {"name": "digits"}, "run": {"rounds": rounds}, "evaluation": {"sites_every": 0}}
    return RunConfig.from_dict(defaults | tables)


class Centre:
    def __init__(self, folder):
        self.control_plane = control_planes.create(folder, prices=Prices(kwh=0.3, gpu_hour=2.0))
        self.store = self.control_plane.store
        with self.store.write() as session:
            session.add_all(control_planes.a_site(site, now_s=NOW_S, report="") for site in TRAINING_S)

    def change_sites(self, *sites, report=None, **columns):
        with self.store.write() as session:
            for row in session.scalars(select(Site).where(Site.id.in_(sites or list(TRAINING_S)))):
                for key, value in (columns | ({"report": SiteReport(**report).to_json()} if report else {})).items():
                    setattr(row, key, value)

    def start(self, config, start_s, **columns):
        with self.store.write() as session:
            facts = {"rounds_wanted": config.run.rounds, "rounds_done": 0, "changed_s": start_s, **columns}
            name = f"run-{len(session.scalars(select(Run.number)).all()) + 1}"
            run = control_planes.a_run(name, now_s=start_s, config=json.dumps(config.to_dict()), **facts)
            session.add(run)
            session.flush()
            session.add(Use(run=run.number, from_s=start_s, sites=3))
        return run.number

    def train(self, number, rounds=None, *, outcomes=None, closes_s=None, slowdown=1.0):
        """Add a run's rounds. ``outcomes`` names sites that miss the rounds, which then close after ``closes_s``."""
        with self.store.write() as session:
            run, outcomes = session.get_one(Run, number), outcomes or {}
            config, now_s = RunConfig.from_dict(run.run_file), run.changed_s + STARTUP_S
            training_s = {site: it * config.training.epochs * slowdown for site, it in TRAINING_S.items()}
            took_s = closes_s or training_s["west"] + TRANSFER_S
            for index in range(1, (rounds or run.rounds_wanted) + 1):
                times = {"opened_s": now_s, "closed_s": now_s + took_s, "committed_s": now_s + took_s + GAP_S}
                session.add(control_planes.a_round(number, index, cohort=3, until_s=now_s + 300, **times))
                for site, wall_s in training_s.items():
                    report = {"device": "cuda", "wall_s": wall_s} | (
                        {"energy_j": 100 * wall_s} if site != "west" else {}
                    )
                    reply = {"waited_s": wall_s + TRANSFER_S, "size_bytes": MIB, "report": json.dumps(report)}
                    if config.secagg:
                        reply |= {"phase": "secagg", "waited_s": took_s, "report": ""}
                    if site in outcomes:
                        reply = {"outcome": outcomes[site], "waited_s": took_s, "size_bytes": 0, "report": ""}
                    session.add(control_planes.a_reply(number, index, site, at_s=now_s + wall_s + TRANSFER_S, **reply))
                now_s, run.rounds_done = times["committed_s"], index
            if run.rounds_done == run.rounds_wanted:
                run.state, run.finished_s = "completed", now_s
            else:  # its sites have just replied
                for site in session.scalars(select(Site)):
                    site.seen_s = now_s
        return now_s

    def add_run(self, config=None, *, start_s=NOW_S - DAY_S, project="default", **options):
        self.train(self.start(config or config_of(4), start_s, project=project), **options)

    def forecast(self, config=None, **options):
        with self.store.read() as session:
            return forecast(session, NOW_S, config or config_of(), **options)

    def stored(self, number):
        with self.store.read() as session:
            return parse_stored(session.get_one(Run, number).forecast)

    def completes_s(self, now_s):
        with self.store.read() as session:
            return run_list.runs(session, now_s).items[0].completes_s


@pytest.fixture
def centre(tmp_path, monkeypatch):
    monkeypatch.setattr(simulation, "MAX_TRIALS", 3)
    made = Centre(tmp_path)
    yield made
    made.store.close()


def daily(first_h, last_h):
    return {
        "hours": tuple((NOW_S + d * DAY_S + first_h * HOUR_S, NOW_S + d * DAY_S + last_h * HOUR_S) for d in range(8))
    }


def causes(found):
    return {limit.site: limit.cause for limit in found.estimate.limiting_sites}


def test_a_repeated_run_takes_as_long_as_its_slowest_site_and_uses_what_the_sites_reported(centre):
    centre.add_run()
    found = centre.forecast(prices=Prices(kwh=0.3, gpu_hour=2.0, gib=1.0))
    estimate = found.estimate
    assert estimate.duration_s == pytest.approx(STARTUP_S + 10 * ROUND_S)
    assert estimate.low_s < estimate.duration_s < estimate.high_s
    assert (estimate.up_bytes, estimate.down_bytes) == (30 * MIB, 30 * MIB)
    assert (estimate.energy_j, estimate.energy_sites, estimate.gpu_s) == (10 * 3000, 2, 10 * 80)
    assert estimate.cost == pytest.approx(0.3 * 30_000 / 3.6e6 + 2 * 800 / 3600 + 60 / 1024)
    assert [dataclasses.astuple(it) for it in estimate.limiting_sites] == [("west", "slow", 10 * 30, 0)]
    assert (found.based_on, found.notes, estimate.is_lower_bound) == (("run-1",), (), False)
    assert centre.forecast(config_of(round={"encoding": "float16"})).estimate.up_bytes == 15 * MIB


def test_epochs_and_the_rules_of_a_round_change_the_duration(centre):
    centre.add_run()
    for rounds, tables, reply_s in (
        (10, {"training": {"epochs": 3}}, 150 + TRANSFER_S),
        (10, {"round": {"cohort": 2, "over_selection": 0.5}}, 20 + TRANSFER_S),
        (10, {"round": {"deadline_s": 30}}, 30),
        (10, {"round": {"linger_s": 4}}, 20 + TRANSFER_S + 4),
        (10, {"round": {"sites": ["north", "south"]}}, 20 + TRANSFER_S),
        (100_000, {}, 50 + TRANSFER_S),
    ):
        duration_s = centre.forecast(config_of(rounds, **tables)).estimate.duration_s
        assert duration_s == pytest.approx(STARTUP_S + rounds * (reply_s + GAP_S)), tables
    assert "the run fails in 3 of 3 trials" in centre.forecast(config_of(round={"deadline_s": 5})).notes[0]


def test_only_visible_earlier_rounds_of_the_same_workload_are_history(centre):
    centre.add_run(project="xray")
    centre.add_run(config_of(4, task={"name": "digits", "network": "mlp"}))
    centre.add_run(config_of(4, run={"dataset": "other"}))
    centre.add_run(config_of(4, **SECURE))
    centre.add_run(start_s=NOW_S - 1)
    found = centre.forecast(visible=["default"])
    assert (found.estimate, found.based_on) == (None, ())
    assert found.reason.startswith("no earlier run with the same [task] and dataset")
    assert centre.forecast(visible=["default", "xray"]).based_on == ("run-1",)
    centre.add_run(config_of(4, task={"name": "task:Net"}), project="xray")
    assert centre.forecast(config_of(task={"name": "task:Net"})).estimate is None
    with pytest.raises(ConfigError, match="only training can be forecast"):
        centre.forecast(config_of(measure={"question": "readiness"}))


def test_sites_that_are_offline_unlabelled_or_without_the_dataset_do_not_count(centre):
    centre.add_run()
    without_west_s = STARTUP_S + 10 * (20 + TRANSFER_S + GAP_S)
    centre.change_sites("north", "south", labels='{"a": "b"}')
    assert centre.forecast(labels={"a": "b"}).estimate.duration_s == pytest.approx(without_west_s)
    assert centre.forecast(labels={"a": "c"}).reason == "0 sites can take part, but a round needs 2"
    centre.change_sites("west", disconnected_s=NOW_S)
    assert centre.forecast().notes == ("assumed to stay offline: west",)
    assert centre.forecast(config_of(round={"min_online": 3})).estimate.is_lower_bound
    centre.change_sites("west", disconnected_s=None, report={"datasets": (OfferedDataset(name="other"),)})
    assert centre.forecast().estimate.duration_s == pytest.approx(without_west_s)


@pytest.mark.parametrize(
    ("outcome", "closes_s", "reply_s", "cause", "is_lower_bound"),
    [
        ("late", 22.0, 52.0, "slow", False),
        ("missing", 22.0, 22.0, None, True),
        ("missing", 300.0, 100.0, "dropouts", False),
    ],
)
def test_a_site_that_missed_its_rounds_is_timed_late_a_lower_bound_or_a_dropout(
    centre, outcome, closes_s, reply_s, cause, is_lower_bound
):
    centre.add_run(outcomes={"west": outcome}, closes_s=closes_s)
    found = centre.forecast(config_of(round={"deadline_s": 100}))
    assert found.estimate.duration_s == pytest.approx(STARTUP_S + 10 * (reply_s + GAP_S))
    assert (causes(found).get("west"), found.estimate.is_lower_bound) == (cause, is_lower_bound)
    assert ("west" in "".join(found.notes)) == is_lower_bound


def test_a_run_waits_for_training_windows_which_repeat_every_week(centre):
    centre.add_run()
    centre.change_sites(report=daily(20, 21))
    per_night = math.ceil(HOUR_S / ROUND_S)
    for nights in (0, 1, 12):
        found = centre.forecast(config_of(nights * per_night + 10))
        assert found.estimate.duration_s == pytest.approx(nights * DAY_S + 20 * HOUR_S + 10 * ROUND_S, abs=1)
    assert set(causes(found).values()) == {"training_window"}
    assert centre.forecast(start_s=NOW_S + 20 * HOUR_S).estimate.duration_s == pytest.approx(STARTUP_S + 10 * ROUND_S)
    centre.change_sites("north", "south", report={"hours": None})
    (west,) = (it for it in centre.forecast().estimate.limiting_sites if it.site == "west")
    assert (west.cause, west.missed_rounds) == ("training_window", 10)
    stays_open = centre.forecast(config_of(round={"open_for_s": DAY_S}))
    assert stays_open.estimate.duration_s == pytest.approx(20 * HOUR_S + 10 * ROUND_S)
    centre.change_sites("north", "south", report={"hours": ()})
    assert "never let 2 sites work" in centre.forecast().reason


@pytest.mark.parametrize(
    ("report", "days", "rounds_on_last_day"),
    [
        ({"bytes_left": 2 * MIB, "bytes_per_day": 9 * MIB}, 3, 1),  # 1 + 4 + 4 + 1
        ({"gpu_left_s": 0.0, "gpu_s_per_day": 300.0}, 2, 4),  # 0 + 6 + 4, at the slowest site
    ],
)
def test_a_run_waits_until_daily_budgets_are_reset(centre, report, days, rounds_on_last_day):
    centre.add_run()
    centre.change_sites("west", seen_s=NOW_S, report={**report, "budgets_reset_s": NOW_S + 5 * HOUR_S})
    found = centre.forecast(config_of(round={"min_online": 3}))
    expected_s = 5 * HOUR_S + (days - 1) * DAY_S + rounds_on_last_day * ROUND_S
    assert found.estimate.duration_s == pytest.approx(expected_s, abs=1)
    assert causes(found) == {"west": "budget"}
    centre.change_sites("west", report={"bytes_left": MIB, "bytes_per_day": MIB, "gpu_left_s": "x"})
    assert "never let 3 sites work" in centre.forecast(config_of(round={"min_online": 3})).reason


def test_secure_runs_are_forecast_from_whole_rounds_without_energy_or_slow_sites(centre):
    centre.add_run()
    assert centre.forecast(config_of(**SECURE)).estimate.is_lower_bound
    centre.add_run(config_of(4, **SECURE))
    found = centre.forecast(config_of(**SECURE))
    assert found.estimate.duration_s == pytest.approx(STARTUP_S + 10 * ROUND_S)
    assert (found.based_on, found.estimate.energy_j, found.estimate.gpu_s, causes(found)) == (
        ("run-2",),
        None,
        None,
        {},
    )
    assert found.notes[0].startswith("secure aggregation hides")
    longer, expected_s = config_of(training={"epochs": 4}, **SECURE), STARTUP_S + 10 * (200 + TRANSFER_S + GAP_S)
    vague = centre.forecast(longer).estimate
    assert vague.low_s < STARTUP_S + 10 * ROUND_S < expected_s < vague.high_s
    centre.add_run(config_of(4, training={"epochs": 2}, **SECURE))
    assert centre.forecast(longer).estimate.duration_s == pytest.approx(expected_s)


def test_a_private_run_is_forecast_from_private_runs_and_has_no_separate_evaluation(centre):
    centre.add_run()
    private = config_of(privacy={"epsilon": 2.0, "mode": "local"}, evaluation={"sites_every": 1})
    assert centre.forecast(private).estimate is None
    assert centre.forecast(config_of(evaluation={"sites_every": 1})).estimate.is_lower_bound
    centre.add_run(private)
    assert not centre.forecast(private).estimate.is_lower_bound


def test_the_backtest_compares_stored_forecasts_and_its_errors_widen_the_interval(centre):
    centre.add_run(project="xray", start_s=NOW_S - 20 * DAY_S, slowdown=9)
    for index in range(11):
        start_s = NOW_S - (12 - index) * DAY_S
        number = centre.start(config_of(4), start_s, lives=2 if index == 10 else 1)
        centre.train(number, slowdown=2**index / 256)
        recorder.ForecastRecorder(centre.store).tick(start_s + 200)  # after the run, whose rounds must not count
    assert centre.stored(3).initial.based_on == ("run-2",)
    with centre.store.read() as session:
        tested, hidden = backtest(session), backtest(session, visible=["xray"])
    assert (len(tested.outcomes), tested.num_without_estimate, tested.num_interrupted) == (9, 1, 1)
    first_s, second_s = (STARTUP_S + 4 * (50 * factor / 256 + TRANSFER_S + GAP_S) for factor in (1, 2))
    assert tested.outcomes[-1].error == pytest.approx(first_s / second_s - 1)
    assert tested.median_error == sorted(abs(outcome.error) for outcome in tested.outcomes)[4]
    assert (hidden.outcomes, hidden.median_error) == ((), None)
    estimate = centre.forecast(config_of(1000), visible=["default"]).estimate
    assert estimate.high_s / estimate.duration_s > 2


def test_a_failing_forecast_is_stored_once_and_leaves_the_run_alone(centre, caplog):
    number = centre.start(config_of(), NOW_S)
    with centre.store.write() as session:
        session.get_one(Run, number).config = '{"task": 1}'
    for _ in range(2):
        recorder.ForecastRecorder(centre.store).tick(NOW_S + 1)
    assert centre.stored(number).initial.reason == "the forecast failed"
    assert [record.levelno for record in caplog.records].count(logging.ERROR) == 1
    assert centre.control_plane.client().get("/api/v1/runs/1").json()["row"]["state"] == "running"


def test_the_completion_time_follows_the_forecast_and_then_the_pace_of_the_run(centre):
    centre.add_run()
    assert centre.completes_s(NOW_S) is None
    number = centre.start(config_of(), NOW_S)
    recorder.ForecastRecorder(centre.store).tick(NOW_S + 1)
    assert centre.completes_s(NOW_S + 1) == pytest.approx(NOW_S + STARTUP_S + 10 * ROUND_S, abs=0.01)
    now_s, pace_s = centre.train(number, 3, slowdown=2), 100 + TRANSFER_S + GAP_S
    assert centre.completes_s(now_s + 5) == now_s + 7 * pace_s


def test_the_completion_time_of_a_run_with_training_windows_is_forecast_again(centre):
    centre.add_run()
    centre.change_sites(report=daily(0, 1))
    number = centre.start(config_of(60), NOW_S)
    recorder.ForecastRecorder(centre.store).tick(NOW_S + 1)
    initial = centre.stored(number).initial
    now_s = centre.train(number, 50, slowdown=1.3)
    assert centre.completes_s(NOW_S + 1) < NOW_S + HOUR_S
    recorder.ForecastRecorder(centre.store).tick(now_s)
    assert DAY_S < centre.completes_s(now_s) - NOW_S < DAY_S + HOUR_S
    assert centre.stored(number).initial == initial


def test_the_commands_and_the_run_page_show_forecasts(centre, monkeypatch, tmp_path):
    def fl(*arguments):
        client = Client(
            "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=centre.control_plane.client()._transport
        )
        monkeypatch.setattr(connect, "optional_client", lambda *_, **__: contextlib.nullcontext(client))
        return " ".join(CliRunner().invoke(run_commands.app, arguments, catch_exceptions=False).stdout.split())

    web.install(centre.control_plane.app)
    (file := tmp_path / "run.toml").write_text(
        'secagg = false\n[task]\nname = "digits"\n[evaluation]\nsites_every = 0\n'
    )
    assert fl("forecast", str(file)).startswith("no forecast no earlier run")
    assert json.loads(fl("forecast", str(file), "--json"))["estimate"] is None
    centre.add_run()
    centre.change_sites(seen_s=(now_s := time.time()) + HOUR_S)
    shown = fl("forecast", str(file))
    assert shown.startswith("duration 8 min 55 s (80 % interval: ")
    assert "8.3 Wh, measured at 2 of 3 sites cost 0.45 EUR, for completed training only; omits " in shown
    assert "idle time limited by west (slow): adds 5 min 00 s" in shown
    number = centre.start(config_of(), now_s)
    recorder.ForecastRecorder(centre.store).tick(now_s)
    assert "completes in about" in fl("show", "run-2")
    assert "in about" in fl("list")
    assert "Estimated completion: " in centre.control_plane.client().get("/runs/run-2").text
    centre.train(number, slowdown=2)
    assert fl("backtest").endswith("-48 % median error 48 % within the interval 0 of 1 run")
    for arguments in ((), (str(tmp_path),)):
        with pytest.raises(ConfigError):
            fl("forecast", *arguments)
