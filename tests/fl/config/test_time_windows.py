import datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.config import time_windows
from fl.errors import ConfigError


def at(text, zone="UTC"):
    return datetime.datetime.fromisoformat(text).replace(tzinfo=time_windows.find_zone(zone))


@pytest.mark.parametrize(
    ("text", "when", "is_open"),
    [
        ("Sat 01:00-05:00 Europe/Berlin", "2026-01-03T01:00", True),
        ("Sat 01:00-05:00 Europe/Berlin", "2026-01-03T00:59", False),
        ("Sat 01:00-05:00 Europe/Berlin", "2026-01-03T04:59", True),
        ("Sat 01:00-05:00 Europe/Berlin", "2026-01-03T05:00", False),
        ("Sat 01:00–05:00 Europe/Berlin", "2026-01-03T03:00", True),
        ("Sat 01:00-05:00 Europe/Berlin", "2026-01-04T03:00", False),
        ("Mon-Fri 18:00-07:00 Europe/Berlin", "2026-01-02T23:00", True),  # Friday night
        ("Mon-Fri 18:00-07:00 Europe/Berlin", "2026-01-03T06:59", True),  # still Friday's
        ("Mon-Fri 18:00-07:00 Europe/Berlin", "2026-01-03T18:00", False),  # Saturday has none
        ("Mon-Fri 18:00-07:00 Europe/Berlin", "2026-01-05T06:00", False),  # nor did Sunday
        ("Fri-Mon 00:00-24:00 Europe/Berlin", "2026-01-04T12:00", True),  # over the end of the week
        ("Fri-Mon 00:00-24:00 Europe/Berlin", "2026-01-06T12:00", False),
        ("Sat,Sun 00:00-24:00 Europe/Berlin", "2026-01-04T23:59", True),
        ("Sat, Sun 00:00-24:00 Europe/Berlin", "2026-01-05T00:00", False),
        ("daily 22:00-06:00 Europe/Berlin", "2026-01-05T05:59", True),
        ("DAILY 9:00-17:00 Europe/Berlin", "2026-01-05T09:00", True),
        ("mon 09:00-10:00 Europe/Berlin", "2026-01-05T09:30", True),
    ],
)
def test_a_window_follows_the_wall_clock_of_its_zone(text, when, is_open):
    assert time_windows.parse(text).is_open(at(when, "Europe/Berlin")) is is_open


def test_the_windows_time_zone_applies_not_the_machines():
    window = time_windows.parse("Sat 01:00-05:00 Europe/Berlin")
    assert window.is_open(at("2026-01-03T00:30"))  # 01:30 in Berlin, winter
    assert not window.is_open(at("2026-07-04T03:30"))  # 05:30 in Berlin, summer
    assert time_windows.parse("Sat 01:00-05:00").is_open(at("2026-01-03T04:30"))
    assert time_windows.parse("Sat 01:00-05:00", "America/New_York").is_open(at("2026-01-03T09:30"))


def test_daylight_saving_transitions():
    window = time_windows.parse("Sun 02:00-03:00 Europe/Berlin")
    spring = at("2026-03-29T00:00")
    minutes = [spring + datetime.timedelta(minutes=m) for m in range(24 * 60)]
    assert not any(window.is_open(minute) for minute in minutes)  # that hour does not exist
    autumn = at("2026-10-25T00:00")
    minutes = [autumn + datetime.timedelta(minutes=m) for m in range(24 * 60)]
    assert sum(window.is_open(minute) for minute in minutes) == 120  # and here it comes twice


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("Sat", "'Sat' is not a time window"),
        ("", "'' is not a time window"),
        ("Sat 1-5", "is not a time window"),
        ("Sat 01:00-05:00 Europe/Berlin please", "is not a time window"),
        ("Sat 01:00-25:00", "25:00 is not a valid time"),
        ("Sat 01:60-02:00", "01:60 is not a valid time"),
        ("Sat 05:00-05:00", "starts when it ends"),
        ("Sat 24:00-05:00", "starts at 24:00"),
        ("Sam 01:00-05:00", "'Sam' is not a weekday"),
        ("Mon-Wed-Fri 01:00-05:00", "is not a range of two days"),
        ("Sat 01:00-05:00 Europe/Berln", "unknown time zone 'Europe/Berln'"),
        ("Sat 01:00-05:00 ../../etc/passwd", "unknown time zone"),
    ],
)
def test_an_invalid_window_is_refused_with_the_invalid_part(text, complaint):
    with pytest.raises(ConfigError) as caught:
        time_windows.parse(text)
    assert complaint in caught.value.message


def test_no_windows_are_always_open():
    assert time_windows.is_open([], at("2026-01-03T00:30"))


def test_the_next_opening_is_computed():
    both = [time_windows.parse("Sat 01:00-05:00 Europe/Berlin"), time_windows.parse("Wed 12:00-13:00 UTC")]
    assert time_windows.opens_next(both, at("2026-01-05T00:00")) == "Wed 2026-01-07 12:00 UTC"
    assert time_windows.opens_next(both, at("2026-01-07T14:00")) == "Sat 2026-01-10 01:00 Europe/Berlin"
    assert time_windows.opens_next(both[:1], at("2026-01-03T01:00", "Europe/Berlin")).startswith("Sat 2026-01-10")


@pytest.mark.parametrize(
    ("text", "asked", "opens"),
    [
        # The last Sunday of March has no hour from 2 to 3 in Berlin.
        ("Sun 02:30-05:00", "2026-03-29T00:00", "2026-03-29T01:00"),
        ("Sun 02:10-02:50", "2026-03-29T00:00", "2026-04-05T00:10"),
        ("daily 22:00-06:00", "2026-03-29T04:30", "2026-03-29T20:00"),
        # That of October has it twice.
        ("Sun 02:10-02:50", "2026-10-25T00:00", "2026-10-25T00:10"),
        ("Sun 02:10-02:50", "2026-10-25T00:55", "2026-10-25T01:10"),
        ("Sun 02:10-02:50", "2026-10-25T01:55", "2026-11-01T01:10"),
    ],
)
def test_the_next_start_is_correct_across_daylight_saving_transitions(text, asked, opens):
    window, now = time_windows.parse(text, "Europe/Berlin"), at(asked)
    start = window.next_start(now)
    assert start.timestamp() == at(opens).timestamp()
    minutes = range(int((start.timestamp() - now.timestamp()) // 60))
    assert [window.is_open(now + datetime.timedelta(minutes=minute)) for minute in [*minutes, len(minutes)]] == [
        *[False] * len(minutes),
        True,
    ]


def test_windows_of_several_kinds_open_together_or_never():
    work, transfer = (
        [time_windows.parse("daily 18:00-24:00")],
        [time_windows.parse("Sat 20:00-23:00"), time_windows.parse("Sun 09:00-12:00")],
    )
    monday = at("2026-01-05T12:00")
    assert time_windows.all_open([work, transfer], monday) == at("2026-01-10T20:00")
    assert time_windows.all_open([work, []], monday) == at("2026-01-05T18:00")
    assert time_windows.all_open([[], []], monday) == monday
    assert time_windows.all_open([work, transfer[1:]], monday) is None


@pytest.mark.parametrize("begins", ["2026-01-05T12:07", "2026-03-27T12:00", "2026-10-23T12:00"])
def test_the_hours_of_the_next_days_are_those_in_which_all_kinds_are_open(begins):
    work = [
        time_windows.parse("daily 22:10-06:00", "Europe/Berlin"),
        time_windows.parse("Sun 02:30-12:00", "Europe/Berlin"),
    ]
    groups, now = [work, [], [time_windows.parse("daily 00:00-04:05")]], at(begins)
    spans = time_windows.spans(groups, now)
    for minute in range(0, 8 * 24 * 60, 5):
        moment = now + datetime.timedelta(minutes=minute)
        is_open = all(time_windows.is_open(group, moment) for group in groups)
        assert is_open == any(start <= moment.timestamp() < end for start, end in spans), moment
    assert len(spans) <= 10
    assert time_windows.spans([[], []], now) is None


DAYS = st.sets(st.sampled_from(time_windows.DAYS), min_size=1).map(lambda days: ",".join(sorted(days)))
MINUTE = st.integers(0, 24 * 60 - 1)


@given(DAYS, MINUTE, st.integers(1, 24 * 60), st.integers(0, 2**31), st.sampled_from(["UTC", "Asia/Kathmandu"]))
def test_at_its_next_start_a_window_is_open_and_just_before_nothing_else_began(days, start, length, now_s, zone):
    clock = lambda minute: f"{minute // 60:02d}:{minute % 60:02d}"  # noqa: E731
    end = (start + length) % (24 * 60)
    if end == start:
        end = start + 1 if start < 24 * 60 - 1 else 0
    window = time_windows.parse(f"{days} {clock(start)}-{clock(end)} {zone}")
    now = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
    opens = window.next_start(now)
    assert opens > now
    assert window.is_open(opens)
    assert opens - now <= datetime.timedelta(days=7)
    if not window.is_open(now):  # then nothing opens before
        assert not any(window.is_open(now + (opens - now) * part) for part in (0.1, 0.5, 0.9))
