"""Training windows: a site outside its window has not failed, and the run waits for it."""

from __future__ import annotations

import datetime
import math
import shutil
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from fl.aggregation.secure import Credentials
from fl.causes import Cause
from fl.errors import ConfigError, TooFewSitesError
from fl.journal import events
from fl.journal.event_log import EVENTS, load_state, read
from fl.protocol.hours import Spans, first_overlap_s
from fl.protocol.port import Failure, Request
from tests.fl.workflows.test_training import final_model, happened, run
from tests.support.rounds.killed import in_child, kill_at
from tests.support.rounds.secure_simulator import (
    SecureSimulator,
    run_securely,
    secure_config,
    secure_simulator,
    secure_sites,
)
from tests.support.rounds.simulator import SimulatedSite, SimulatedTime, SiteSimulator, federation, run_config

NOON_S = datetime.datetime(2026, 1, 5, 12, tzinfo=datetime.UTC).timestamp()
HOUR_S = 3600.0
NIGHT = (22.0, 6.0)

Refuses = Callable[[Request], Failure | None]


def allows(time: SimulatedTime, start: float, end: float, *, clock_s: float = 0.0) -> Refuses:
    """A daily training window, evaluated on a site clock that may be wrong."""

    def refuse(request: Request) -> Failure | None:
        now_s = time.clock.wall() + clock_s
        hour = now_s / HOUR_S % 24
        if (start <= hour < end) if start < end else (hour >= start or hour < end):
            return None
        until_s = now_s + (start - hour) % 24 * HOUR_S
        return Failure(
            code="refused",
            reason="outside hours.work of this site's policy",
            until_s=until_s,
            cause=Cause.TRAINING_WINDOW,
        )

    return refuse


def at_noon() -> SimulatedTime:
    time = SimulatedTime()
    time.wall_offset_s = NOON_S - time.now_s
    return time


def sites_with_hours(time: SimulatedTime, *hours: tuple[float, float] | None) -> SiteSimulator:
    sites = federation(len(hours))
    for site, allowed in zip(sites.values(), hours, strict=True):
        if allowed:
            site.fail = allows(time, *allowed)
    return SiteSimulator(sites, time)


def when(directory: Path, kind: type[events.Event]) -> list[str]:
    """The hours of the day at which events happened."""
    return [f"{record.time:%H:%M}" for record in read(directory) if isinstance(record.event, kind)]


def test_a_run_that_begins_at_noon_waits_for_the_night_and_ends_with_the_same_model(tmp_path: Path) -> None:
    run(tmp_path / "any hour", SiteSimulator(federation(3)))
    state = run(tmp_path / "run", sites_with_hours(at_noon(), NIGHT, NIGHT, NIGHT))
    assert state.status == "completed"
    assert when(tmp_path / "run", events.ModelInitialised) == ["22:00"]
    assert [len(entry.opened) for entry in state.rounds.values()] == [1, 1, 1]
    assert not happened(tmp_path / "run", events.ReplyFailed)
    assert final_model(tmp_path / "run").tobytes() == final_model(tmp_path / "any hour").tobytes()


def test_a_window_that_ends_between_two_rounds_uses_no_attempt(tmp_path: Path) -> None:
    time = at_noon()
    time.wall_offset_s -= 6 * HOUR_S + 12  # 5:59:48, and a round takes two seconds
    config = run_config(rounds=12, round={"attempts": 1, "deadline_min_s": 1.0}, evaluation={"sites_every": 3})
    state = run(tmp_path / "run", sites_with_hours(time, NIGHT, NIGHT, NIGHT), config)
    assert state.status == "completed"
    assert set(when(tmp_path / "run", events.RoundCommitted)) == {"05:59", "22:00"}
    assert all(entry.evaluated["sites"].sites for number, entry in state.rounds.items() if number % 3 == 0)
    assert max(event.deadline_s for event in happened(tmp_path / "run", events.RoundOpened)[1:]) < 60, (
        "the deadline learned from waiting"
    )


def test_daytime_sites_continue_without_the_night_sites(tmp_path: Path) -> None:
    simulator = sites_with_hours(at_noon(), NIGHT, None, None, None)
    state = run(tmp_path / "run", simulator)
    assert state.rounds[1].closed.survivors == ("site-2", "site-3", "site-4")
    assert state.waits["site-1"].until_s == NOON_S + 10 * HOUR_S
    assert len(simulator.sites["site-1"].asked) == 1, "it is not asked until its window opens"


@pytest.mark.parametrize("wait_s", [HOUR_S, 12 * HOUR_S])
def test_a_wait_beyond_its_limit_ends_the_run_and_reports_the_next_window(tmp_path: Path, wait_s: float) -> None:
    config, simulator = run_config(round={"owner_wait_s": wait_s}), sites_with_hours(at_noon(), NIGHT, NIGHT)
    if wait_s > 10 * HOUR_S:
        assert run(tmp_path / "run", simulator, config).status == "completed"
        return
    with pytest.raises(TooFewSitesError, match=r"outside the training window until 2026-01-05 22:00 UTC") as caught:
        run(tmp_path / "run", simulator, config)
    assert "round.owner_wait_s" in caught.value.hint


def test_waits_are_journaled_first_and_a_restarted_server_sends_no_early_request(
    tmp_path: Path,
) -> None:
    class Killed(BaseException):
        pass

    time = at_noon()
    first = sites_with_hours(time, NIGHT, NIGHT)
    passes = time.clock.sleep

    def killed_at_three(seconds: float) -> None:
        passes(seconds)
        if time.clock.wall() > NOON_S + 3 * HOUR_S:
            raise Killed

    object.__setattr__(time.clock, "sleep", killed_at_three)
    with pytest.raises(Killed):
        run(tmp_path / "run", first)
    assert when(tmp_path / "run", events.SiteWaits)[0] == "12:00"
    object.__setattr__(time.clock, "sleep", passes)
    second = sites_with_hours(time, NIGHT, NIGHT)
    assert run(tmp_path / "run", second).status == "completed"
    assert when(tmp_path / "run", events.ModelInitialised) == ["22:00"]
    assert len(happened(tmp_path / "run", events.SiteWaits)) == 1


def test_a_site_whose_window_changes_is_asked_again(tmp_path: Path) -> None:
    time = at_noon()
    simulator = sites_with_hours(time, NIGHT, NIGHT)
    for site in simulator.sites.values():
        site.fail = lambda request: allows(time, 22.0 if time.clock.wall() < NOON_S + HOUR_S else 23.5, 6.0)(request)
    assert run(tmp_path / "run", simulator).status == "completed"
    assert when(tmp_path / "run", events.ModelInitialised) == ["23:30"]


@pytest.mark.parametrize("clock_s", [-300.0, 300.0])
def test_a_site_with_a_wrong_clock_is_retried_until_it_accepts(tmp_path: Path, clock_s: float) -> None:
    time = at_noon()
    simulator = SiteSimulator(federation(2), time)
    for site in simulator.sites.values():
        site.fail = allows(time, *NIGHT, clock_s=clock_s)
    assert run(tmp_path / "run", simulator).status == "completed"
    assert len(happened(tmp_path / "run", events.SiteWaits)) < 80


@pytest.mark.parametrize("until_s", [0.0, 1e300, math.inf])
@pytest.mark.extended
def test_a_site_that_always_postpones_neither_ends_nor_delays_the_run(tmp_path: Path, until_s: float) -> None:
    never = SimulatedSite(fail=lambda request: Failure(code="refused", reason="not now", until_s=until_s))
    state = run(tmp_path / "run", SiteSimulator(federation(site_2=never), at_noon()), run_config(rounds=2))
    assert state.status == "completed"
    alone = SiteSimulator({"site-1": never, "site-2": never}, at_noon())
    with pytest.raises(TooFewSitesError):
        run(tmp_path / "alone", alone, run_config(round={"wait_s": 600.0}))


def a_day_of(
    directory: Path, time: SimulatedTime, rounds: int, **round_: object
) -> tuple[SiteSimulator, dict[str, int]]:
    """Rounds with six always available sites and four night sites, and each site's number of rounds."""
    simulator = sites_with_hours(time, *[None] * 6, *[NIGHT] * 4)
    state = run(directory, simulator, run_config(rounds, round=round_))
    survivors = [site for entry in state.rounds.values() if entry.closed for site in entry.closed.survivors]
    return simulator, {name: survivors.count(name) for name in simulator.sites}


def test_a_round_that_stays_open_for_a_day_includes_the_night_sites(tmp_path: Path) -> None:
    _, short = a_day_of(tmp_path / "short", at_noon(), 3)
    assert [short[f"site-{i}"] for i in range(1, 11)] == [3] * 6 + [0] * 4
    simulator, long = a_day_of(tmp_path / "long", at_noon(), 3, open_for_s=86_400.0)
    assert set(long.values()) == {3}
    assert [len(site.asked) for site in simulator.sites.values()] == [4, 3, 3, 3, 3, 3, 4, 4, 4, 4]
    landed = [event for event in happened(tmp_path / "long", events.UpdateLanded) if event.round == 1]
    assert max(event.waited_s for event in landed) <= 5.0, "a site waited for its hours, not for its training"
    assert when(tmp_path / "long", events.RoundClosed) == ["22:00"] * 3


@pytest.mark.parametrize(("begins", "heard"), [(23.5, ["12:00", "22:00", "23:30"]), (13.0, ["12:00", "22:00"])])
def test_a_site_whose_window_is_postponed_during_a_round_is_asked_again_while_it_is_open(
    tmp_path: Path, begins: float, heard: list[str]
) -> None:
    """At 15:00 the owner of site-3 moves the hours: to later in the same round, or to after its end."""
    time = at_noon()
    simulator = sites_with_hours(time, None, None, NIGHT)
    asked, site = list[str](), simulator.sites["site-3"]

    def refuse(request: Request) -> Failure | None:
        asked.append(f"{datetime.datetime.fromtimestamp(time.clock.wall(), datetime.UTC):%H:%M}")
        return allows(time, *(NIGHT if time.clock.wall() < NOON_S + 3 * HOUR_S else (begins, 14.0)))(request)

    site.fail = refuse
    state = run(tmp_path / "run", simulator, run_config(rounds=1, round={"open_for_s": 18 * HOUR_S}))
    assert state.rounds[1].closed.survivors == ("site-1", "site-2", "site-3")[: len(heard)]
    assert asked == heard
    assert not happened(tmp_path / "run", events.ReplyFailed)
    assert [len(entry.opened) for entry in state.rounds.values()] == [1]


class Hearing(SiteSimulator):
    """Sites that report their training windows; a site in ``mute`` is assumed to be always available."""

    mute: frozenset[str] = frozenset()

    def allowing(self, sites, now_s: float) -> list[str]:
        anything = Request(phase="train", round=1, attempt=1, seed=0)
        return [site for site in sites if site in self.mute or self.sites[site].fail(anything) is None]


def opened_at_three(time: SimulatedTime) -> Refuses:
    """An owner who allows nights until 15:00, and then any hour."""
    return lambda request: None if time.clock.wall() > NOON_S + 3 * HOUR_S else allows(time, *NIGHT)(request)


@pytest.mark.parametrize(("round_", "night_sites"), [({}, 3), ({"open_for_s": 86_400.0}, 1)])
def test_a_waiting_run_continues_soon_after_a_window_is_opened(
    tmp_path: Path, round_: dict[str, float], night_sites: int
) -> None:
    time, sites = at_noon(), federation(3)
    for name in list(sites)[-night_sites:]:
        sites[name].fail = opened_at_three(time)
    config = run_config(rounds=1, round={"min_online": 3, **round_})
    state = run(tmp_path / "run", Hearing(sites, time), config)
    assert state.rounds[1].closed.survivors == ("site-1", "site-2", "site-3")
    assert set(when(tmp_path / "run", events.RoundCommitted)) <= {"15:01", "15:02"}
    assert not happened(tmp_path / "run", events.ReplyFailed)


def test_a_site_that_refuses_within_its_window_is_retried_only_once(
    tmp_path: Path,
) -> None:
    time, sites = at_noon(), federation(3)
    sites["site-3"].fail = allows(time, *NIGHT)
    simulator = Hearing(sites, time)
    simulator.mute = frozenset({"site-3"})
    state = run(tmp_path / "run", simulator, run_config(rounds=1, round={"open_for_s": 86_400.0}))
    assert state.rounds[1].closed.survivors == ("site-1", "site-2", "site-3")
    assert when(tmp_path / "run", events.RoundClosed) == ["22:00"]
    assert len([request for request in sites["site-3"].asked if request.phase == "train"]) == 3


def test_a_window_that_opens_after_a_long_round_counts_for_the_next(tmp_path: Path) -> None:
    _, counts = a_day_of(tmp_path / "run", at_noon(), 1, open_for_s=5 * HOUR_S)
    assert counts["site-7"] == 0


def test_an_unresponsive_site_does_not_delay_the_requests_of_a_long_round(tmp_path: Path) -> None:
    time = at_noon()
    simulator = sites_with_hours(time, None, None, (12.5, 14.0), (13.0, 14.0))
    simulator.sites["site-2"].silent = True
    run(tmp_path / "run", simulator, run_config(rounds=1, round={"open_for_s": 86_400.0}))
    assert when(tmp_path / "run", events.UpdateLanded) == ["12:00", "12:30", "13:00"]
    assert when(tmp_path / "run", events.RoundClosed) == ["14:00"], "an hour after the last was asked"


def test_a_long_round_that_is_resumed_asks_each_site_at_the_same_moment(tmp_path: Path) -> None:
    class Killed(BaseException):
        pass

    _, undisturbed = a_day_of(tmp_path / "whole", at_noon(), 1, open_for_s=86_400.0)
    time = at_noon()
    simulator = sites_with_hours(time, *[None] * 6, *[NIGHT] * 4)
    replies = simulator.replies

    def killed_in_the_evening(timeout_s: float):
        if time.clock.wall() > NOON_S + 7 * HOUR_S:
            raise Killed
        return replies(timeout_s)

    simulator.replies = killed_in_the_evening
    with pytest.raises(Killed):
        run(tmp_path / "run", simulator, run_config(1, round={"open_for_s": 86_400.0}))
    again, counts = a_day_of(tmp_path / "run", time, 1, open_for_s=86_400.0)
    assert counts == undisturbed
    assert [len(site.asked) for site in again.sites.values()] == [0] * 6 + [1] * 4
    assert final_model(tmp_path / "run", 1).tobytes() == final_model(tmp_path / "whole", 1).tobytes()


def test_secure_rounds_cannot_stay_open_for_disjoint_windows() -> None:
    with pytest.raises(ConfigError, match=r"round\.open_for_s lets sites train hours apart"):
        run_config(round={"open_for_s": 86_400.0}, secagg={})


@pytest.mark.extended
def test_killed_at_any_durable_step_of_a_day_the_run_ends_with_the_same_model(tmp_path: Path) -> None:
    def serve(directory: Path) -> None:
        """Each server process resumes the run half an hour after the previous one crashed."""
        time = at_noon()
        if (directory / EVENTS).exists() and (last := load_state(directory).updated):
            time.wall_offset_s += last.timestamp() + HOUR_S / 2 - NOON_S
        config = run_config(2, round={"open_for_s": 86_400.0}, evaluation={"sites_every": 1})
        if directory.exists() and not (directory / EVENTS).exists():
            shutil.rmtree(directory)
        run(directory, sites_with_hours(time, None, NIGHT, (15.0, 18.0)), config)

    serve(tmp_path / "whole")
    for step in range(6, 1000, 23):
        directory = tmp_path / str(step)
        child = in_child(lambda directory=directory, step=step: (kill_at(step), serve(directory)))
        child.join(60)
        if child.exitcode == 0:
            break
        assert child.exitcode == -signal.SIGKILL
        serve(directory)
        assert final_model(directory, 2).tobytes() == final_model(tmp_path / "whole", 2).tobytes(), step
        assert load_state(directory).rounds[1].closed.survivors == ("site-1", "site-2", "site-3")
    assert step > 100


def hours(*spans: tuple[float, float]) -> Spans:
    return tuple((NOON_S + start * HOUR_S, NOON_S + end * HOUR_S) for start, end in spans)


@pytest.mark.parametrize(
    ("known", "needed", "least_h", "first_h"),
    [
        ({}, 3, 1, 0),
        ({"a": hours((10, 18))}, 2, 1, 0),
        ({"a": hours((10, 18))}, 3, 1, 10),
        ({"a": hours((10, 14)), "b": hours((13, 18))}, 3, 1, 13),
        ({"a": hours((10, 14)), "b": hours((13, 18), (36, 40)), "c": hours((35, 37))}, 3, 2, None),
        ({"a": hours((-3, 1)), "b": hours((-3, 2), (21, 25)), "c": hours((20, 23))}, 2, 1.5, 21),
        ({"a": (), "b": ()}, 2, 1, None),
    ],
)
def test_the_first_overlap_of_enough_training_windows(known, needed: int, least_h: float, first_h) -> None:
    found = first_overlap_s(known, ["a", "b", "c"], needed, least_s=least_h * HOUR_S, now_s=NOON_S)
    assert found == (None if first_h is None else NOON_S + first_h * HOUR_S)


class SecureWithHours(SecureSimulator):
    """Sites with keys, whose training windows are known in advance."""

    known: dict[str, Spans]

    def hours(self) -> dict[str, Spans]:
        return self.known


def secure_with_hours(directory: Path, known: dict[str, Spans]) -> tuple[Credentials, SecureWithHours]:
    time, sites = at_noon(), secure_sites(len(known))
    credentials, made = secure_simulator(directory, sites)
    simulator = SecureWithHours(sites, made.secure, time)
    simulator.known = known

    def refuse(name: str, request: Request) -> Failure | None:
        now_s = time.clock.wall()
        if any(start <= now_s < end for start, end in known[name]):
            return None
        return Failure(code="refused", reason="hours", until_s=next(start for start, _ in known[name] if start > now_s))

    for name, site in sites.items():
        site.fail = partial(refuse, name)
    return credentials, simulator


def test_a_secure_round_starts_when_its_sites_windows_overlap_for_long_enough(tmp_path: Path) -> None:
    known = {
        "site-1": hours((0, 0.5), (10, 18)),
        "site-2": hours((0, 24)),
        "site-3": hours((0, 24)),
        "site-4": hours((12, 15)),
    }
    credentials, simulator = secure_with_hours(tmp_path / "keys", known)
    config = secure_config(1, round={"min_online": 4, "deadline_s": HOUR_S})
    state = run_securely(tmp_path / "run", simulator, config, credentials)
    assert state.status == "completed"
    assert when(tmp_path / "run", events.RoundOpened) == ["00:00"]
    assert state.rounds[1].closed.survivors == tuple(known)
    assert {event.site for event in happened(tmp_path / "run", events.SiteWaits)} == {"site-1", "site-4"}


def test_a_secure_run_without_overlapping_windows_fails_with_the_reason(tmp_path: Path) -> None:
    known = {"site-1": hours((0, 6)), "site-2": hours((6, 12)), "site-3": hours((12, 18))}
    credentials, simulator = secure_with_hours(tmp_path / "keys", known)
    with pytest.raises(TooFewSitesError, match="no 3 sites share a training window of 60 min in the next days"):
        run_securely(tmp_path / "run", simulator, secure_config(1), credentials)
