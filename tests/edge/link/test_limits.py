"""The owner's rate limits and budgets, measured with a fake clock."""

import asyncio
import contextlib
import datetime
import math
import random

import pytest

from edge.connection import limits, schedule
from edge.connection.limits import Bucket, Limits
from fl.errors import NotNowError
from fl.policy.reloading import PolicyFile
from fl.policy.site_tables import MIB

NOON_S = datetime.datetime(2031, 3, 4, 12, tzinfo=datetime.UTC).timestamp()  # a Tuesday
HOURLY = "download_mbit_per_s = 0.35\nupload_mbit_per_s = 0.35"  # 150 MiB per hour


class Clock:
    """Monotonic time that advances only during sleeps."""

    def __init__(self):
        self.now = 100.0

    async def sleep(self, seconds):
        self.now += seconds


@pytest.fixture
def clock(monkeypatch):
    made = Clock()
    monkeypatch.setattr(limits.time, "monotonic", lambda: made.now)
    monkeypatch.setattr(limits.asyncio, "sleep", made.sleep)
    return made


def test_the_rate_limit_holds_for_any_chunk_size(clock):
    rate = 125_000.0  # 1 Mbit/s
    bucket = Bucket(lambda: rate)
    chance, sent = random.Random(3), 0

    async def send():
        nonlocal sent
        while sent < 5_000_000:
            piece = chance.randint(1, 200_000)
            await bucket.acquire(piece)
            sent += piece

    asyncio.run(send())
    assert clock.now - 100.0 == pytest.approx(sent / rate, rel=0.01)


def test_an_idle_bucket_accumulates_at_most_one_burst(clock):
    bucket = Bucket(lambda: 1000.0)
    clock.now += 3600
    asyncio.run(bucket.acquire(1000))
    assert clock.now - 3700.0 == pytest.approx(1 - limits.BURST_S)


def test_without_a_rate_nothing_waits(clock):
    asyncio.run(Bucket(lambda: None).acquire(10**12))
    assert clock.now == 100.0


def test_chunks_get_smaller_at_a_low_rate():
    assert Bucket(lambda: None).piece_bytes(512 * 1024) == 512 * 1024
    assert Bucket(lambda: 125_000.0).piece_bytes(512 * 1024) == 31_250
    assert Bucket(lambda: 10.0).piece_bytes(512 * 1024) == 4096


def test_a_policy_that_becomes_unusable_stops_work_and_keeps_the_rates(tmp_path):
    path = tmp_path / "policy.toml"
    path.write_text("[limits]\nupload_mbit_per_s = 2.0\n")
    made = Limits(PolicyFile(path), tmp_path / "usage.json")
    made.check_new_work()
    assert made.up.piece_bytes(10**9) == 62_500
    path.write_text("[limits]\nupload_mbit_per_s = fast\n")
    with pytest.raises(limits.RefusedError, match="cannot be used: fl site status"):
        made.check_new_work()
    assert made.up.piece_bytes(10**9) == 62_500
    path.unlink()
    with pytest.raises(limits.RefusedError, match="cannot be used"):
        made.check_new_work()
    path.write_text("version = 3\n")
    made.check_new_work()


def test_a_spent_daily_budget_pauses_transfers(tmp_path):
    path = tmp_path / "policy.toml"
    path.write_text("[limits]\nmib_per_day = 1.0\n")
    made = Limits(PolicyFile(path), tmp_path / "usage.json")
    assert made.closed() == ""
    made.count(up=500_000)
    assert made.closed() == ""
    made.count(down=600_000)
    assert made.closed() == "today's limits.mib_per_day is spent"


def limits_at_noon(tmp_path, policy):
    (tmp_path / "policy.toml").write_text(policy)
    return Limits(PolicyFile(tmp_path / "policy.toml"), tmp_path / "usage.json", lambda: NOON_S)


@pytest.mark.parametrize(
    ("policy", "hours"),
    [
        ("", 0),
        ("[limits]\nmib_per_day = 900", 0),
        ("[limits]\nmib_per_day = 450", 12),
        ("[limits]\nmib_per_day = 449", 36),
        ('[limits]\nmib_per_day = 449\n[hours]\ntime_zone = "Asia/Tokyo"', 27),
        (f"[limits]\n{HOURLY}", 6),
        (f"[limits]\nmib_per_day = 750\n{HOURLY}", 13),
        (f'[limits]\n{HOURLY}\n[hours]\ntransfer = ["daily 11:00-14:00"]', 48),
        ('[limits]\nmib_per_day = 500\n[hours]\ntransfer = ["Tue 11:00-14:00"]', 7 * 24 - 1),
        ("[limits]\nmib_per_day = 1", math.inf),
    ],
)
def test_a_transfer_ends_as_early_as_budget_windows_and_rates_allow(tmp_path, policy, hours):
    policy = limits_at_noon(tmp_path, policy).policy.now()
    ends_s = schedule.end_s(policy, NOON_S, down_bytes=600 * MIB, up_bytes=300 * MIB)
    assert (ends_s - NOON_S) / 3600 == pytest.approx(hours, abs=0.01)


@pytest.mark.parametrize(
    ("policy", "deadline_h", "words", "retry_h"),
    [
        ("[limits]\nmib_per_day = 400", 36, None, None),
        (
            "[limits]\nmib_per_day = 400",
            35,
            "900.0 MiB would take 36 h 00 min with limits.mib_per_day = 400, but",
            None,
        ),
        ("[limits]\nmib_per_day = 1", 35, "would take over a year", None),
        (f"[limits]\n{HOURLY}", 5, "with limits.download_mbit_per_s = 0.35 and limits.upload_mbit_per_s = 0.35", None),
        (f'[limits]\n{HOURLY}\n[hours]\ntransfer = ["daily 06:00-13:00"]', 7, "and hours.transfer, but", 18),
    ],
)
def test_a_transfer_is_refused_only_if_it_cannot_end_before_its_deadline(tmp_path, policy, deadline_h, words, retry_h):
    made = limits_at_noon(tmp_path, policy)
    with pytest.raises(NotNowError, match=words) if words else contextlib.nullcontext() as refusal:
        made.check_transfer(600 * MIB, 300 * MIB, NOON_S + deadline_h * 3600)
    if words:
        assert refusal.value.message.endswith("raise the limit, or round.deadline_s (a Flower app's ttl)")
        assert refusal.value.until_s == (retry_h and NOON_S + retry_h * 3600)


def test_concurrent_transfers_share_the_rest_of_the_budget(tmp_path):
    made, allowed = limits_at_noon(tmp_path, "[limits]\nmib_per_day = 3"), []

    async def transfer():
        async with made.transferring() as size_bytes:
            allowed.append(size_bytes)
            await asyncio.sleep(0)
            made.count(down=min(size_bytes, 2 * MIB))

    async def both():
        await asyncio.gather(transfer(), transfer())

    asyncio.run(both())
    assert allowed == [3 * MIB, MIB]
