"""When the executor starts scheduled executions. The expected times are written in UTC."""

import datetime
import json
import time

import pytest
from sqlalchemy import func, select, update

from fl.errors import BusyError
from server.actions import pipeline_checks
from server.settings.schedule import Schedule
from server.store import pipelines
from server.store.tables import Execution, Pipeline, StageRun
from tests.support.pipelines import ADA, PROJECT, RUN

DAY_S = 86_400


def utc(text):
    return datetime.datetime.fromisoformat(text).replace(tzinfo=datetime.UTC).timestamp()


def tick_at(centre, at_s):
    """Tick once at a time, and cancel what that has started, so that nothing prevents the next execution."""
    centre.at_s = at_s
    if centre.executor.tick() and centre.history() and centre.last().state == "running":
        centre.actions.pipelines.cancel(ADA, "p")


def scheduled(centre):
    return [execution.scheduled_s for execution in centre.history()]


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("2027-03-27", ["2027-03-27 01:30", "2027-03-28 01:00", "2027-03-29 00:30"]),
        ("2027-10-30", ["2027-10-30 00:30", "2027-10-31 00:30", "2027-11-01 01:30"]),
    ],
    ids=["skipped hour", "repeated hour"],
)
def test_a_daily_pipeline_starts_once_on_the_day_of_a_daylight_saving_change(centre, start, expected):
    centre.at_s = utc(start)
    centre.apply(schedule="30 2 * * *", time_zone="Europe/Berlin")
    for half_hours in range(1, 2 * 60):
        tick_at(centre, utc(start) + 1800 * half_hours)
    assert [(one.scheduled_s, one.created_s) for one in centre.history()] == [(utc(at), utc(at)) for at in expected]


def test_the_times_of_an_outage_lead_to_one_execution_for_the_latest(centre):
    centre.at_s = utc("2027-01-01 12:00")
    centre.apply(schedule="@daily")
    centre.at_s = utc("2027-01-06 09:00")
    for _ in range(3):
        centre.restart()
        tick_at(centre, centre.at_s + 1)
    assert scheduled(centre) == [utc("2027-01-06")]
    assert centre.pipeline().next_s == utc("2027-01-07")


@pytest.mark.parametrize(("late_s", "starts"), [(600, True), (601, False)])
def test_a_time_is_missed_after_the_starting_deadline(centre, late_s, starts):
    centre.at_s = utc("2027-01-01 12:00")
    centre.apply(schedule="@daily", starting_deadline_s=600)
    tick_at(centre, utc("2027-01-04") + late_s)
    missed = [details["scheduled_s"] for details in centre.audited("pipeline.missed")]
    assert (scheduled(centre), missed) == (([utc("2027-01-04")], []) if starts else ([], [utc("2027-01-04")]))
    assert centre.pipeline().next_s == utc("2027-01-05")


def test_times_during_an_execution_lead_to_one_execution_after_it(centre):
    centre.at_s = utc("2027-01-01 12:00")
    centre.apply(schedule="@daily")
    for day in ("2027-01-02", "2027-01-03", "2027-01-04"):
        centre.at_s = utc(day)
        centre.reconcile()
    assert (scheduled(centre), len(centre.runs())) == ([utc("2027-01-02")], 1)
    with pytest.raises(BusyError, match="still running"):
        centre.trigger()
    centre.actions.pipelines.cancel(ADA, "p")
    centre.reconcile()
    assert scheduled(centre) == [utc("2027-01-02"), utc("2027-01-04")]
    assert [run.state for run in centre.runs()] == ["stopped", "queued"]


def test_a_time_is_not_repeated_after_the_clock_was_set_back(centre):
    centre.at_s = utc("2027-01-01 12:00")
    centre.apply(schedule="@daily")
    tick_at(centre, utc("2027-01-02"))
    centre.at_s = utc("2027-01-01 23:00")
    centre.actions.pipelines.suspend(ADA, "p")
    centre.actions.pipelines.resume(ADA, "p")
    tick_at(centre, utc("2027-01-02"))
    assert (scheduled(centre), centre.pipeline().next_s) == ([utc("2027-01-02")], utc("2027-01-03"))


@pytest.mark.parametrize(
    "definition", ["{", json.dumps({"run": {}, "schedule": "@daily", "time_zone": "Mars/Olympus"})]
)
def test_a_pipeline_with_an_unreadable_definition_does_not_stop_the_others(centre, definition):
    for name in ("broken", "p"):
        centre.apply(name, schedule="@daily")
    with centre.store.write() as session:
        session.execute(update(Pipeline).where(Pipeline.name == "broken").values(definition=definition))
    centre.at_s += DAY_S
    centre.reconcile()
    (suspension,) = centre.audited("pipeline.suspend")
    assert suspension["pipeline"] == "broken"
    assert suspension["reason"].startswith("the stored definition is invalid: ")
    assert centre.last().stage == "train"


def test_old_executions_and_deleted_pipelines_are_removed(centre, monkeypatch):
    monkeypatch.setattr(pipelines, "HISTORY_LIMIT", 2)
    centre.apply()
    for _ in range(3):
        centre.trigger()
        centre.reconcile()
        centre.actions.pipelines.cancel(ADA, "p")
    assert [execution.number for execution in centre.history()] == [2, 3]
    centre.actions.pipelines.delete(ADA, "p")
    for days, remaining in ((29, [1, 2, 2]), (2, [0, 0, 0])):
        centre.at_s += days * DAY_S
        centre.reconcile()
        with centre.store.read() as session:
            counts = [select(func.count()).select_from(table) for table in (Pipeline, Execution, StageRun)]
            assert list(map(session.scalar, counts)) == remaining


@pytest.mark.parametrize(
    ("schedule", "either"),
    [
        ("0 3 */2 * MON", "0 3 1-31/2 * MON"),
        ("0 3 15 * */2", "0 3 15 * 0-6/2"),
        *(
            (schedule, "")
            for schedule in ("0 3 1-31/2 * MON", "0 3 */2 * *", "0 3 ? * */2", "*/5 * 1 * MON", "@weekly")
        ),
    ],
)
def test_a_step_that_makes_both_day_fields_necessary_is_warned_of(centre, schedule, either):
    checked = pipeline_checks.check(centre.actions.pipelines._context, ADA, PROJECT, {"run": RUN, "schedule": schedule})
    warnings = [warning for warning in checked.warnings if warning.startswith("schedule")]
    assert [warning.rpartition("write ")[2] for warning in warnings] == ([repr(either)] if either else [])


def test_such_a_schedule_keeps_its_times():
    def days(expression):
        times_s = [1_798_761_600.0]  # 1 January 2027, a Friday
        for _ in range(3):
            times_s.append(Schedule(expression).next_after(times_s[-1]))
        return [time.strftime("%m-%d", time.gmtime(time_s)) for time_s in times_s[1:]]

    assert days("0 3 */2 * MON") == ["01-11", "01-25", "02-01"]
    assert days("0 3 1-31/2 * MON") == ["01-01", "01-03", "01-04"]
