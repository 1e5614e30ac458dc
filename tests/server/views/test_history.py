"""The fleet's history, from the recorder through the store to the view. Times are simulated."""

import json

import numpy as np
import pytest
from sqlalchemy import delete, func, select, update

from fl.errors import InputError
from server.store import Store, availability_history, buckets, round_history
from server.store.availability_history import Sample
from server.store.backends import SqliteFile, from_url
from server.store.buckets import DAY_S, HOUR_S
from server.store.copying import copy
from server.store.tables import AvailabilityBucket, GatewayHeartbeat, Round, RoundBucket, RoundReply, Site
from server.views.site import history, site_status, time_range
from server.views.site.history_recorder import INTERVAL_S, Recorder
from tests.support import control_planes

MIDNIGHT_S = 20_800 * DAY_S


@pytest.fixture(params=["sqlite", "postgres"])
def store(request, tmp_path):
    is_postgres = request.param == "postgres"
    place = from_url(request.getfixturevalue("postgres").database(), "test") if is_postgres else None
    made = Store(place or SqliteFile(tmp_path / "store.db"))
    with made.write() as session:
        for site in ("north", "south"):
            session.add(control_planes.a_site(site, now_s=MIDNIGHT_S))
            session.flush()
    yield made
    made.close()


def read(store, now_s, preset="1h", **options):
    with store.read() as session:
        return history.history(session, now_s, time_range.parse(now_s, preset), **options)


def sample(store, at_s, online, *, gateway_started_s=0.0, heartbeat_s=None):
    """Let the gateway hear from some sites and mark the others as offline, and take a sample in a new recorder."""
    with store.write() as session:
        session.merge(GatewayHeartbeat(number=1, started_s=gateway_started_s, at_s=heartbeat_s or at_s))
        session.execute(update(Site).values(disconnected_s=Site.seen_s, holds_until_s=0.0))
        session.execute(update(Site).where(Site.id.in_(online)).values(seen_s=at_s, disconnected_s=None))
    Recorder(store).sample(at_s)


def add_rounds(store, durations_s, *, project="default", opened_s=MIDNIGHT_S, reports=(), phase="train"):
    """Add a run whose rounds all open at the same time; each has one update per report."""
    with store.write() as session:
        session.add(run := control_planes.a_run(f"{project}-{phase}-{opened_s}", project=project))
        session.flush()
        for number, duration_s in enumerate(durations_s, 1):
            at_s = opened_s + duration_s
            session.add(control_planes.a_round(run.number, number, opened_s=opened_s, committed_s=at_s))
            for report in reports:
                text = json.dumps(report) if report else ""
                session.add(control_planes.a_reply(run.number, number, "north", at_s=at_s, report=text, phase=phase))
    return run.number


def collect(store, now_s):
    while Recorder(store).collect_rounds(now_s):
        pass


def test_availability_is_the_share_of_enrolled_site_time(store):
    with store.write() as session:
        session.add_all(control_planes.a_site(state, state=state) for state in ("invited", "quarantined", "revoked"))
    for index, online in enumerate([["north", "south"], ["north"], ["north"], ["north", "south"]]):
        sample(store, MIDNIGHT_S + index * INTERVAL_S, online)
    for preset in time_range.PRESETS_S:
        found = read(store, MIDNIGHT_S + 60, preset)
        total = found.total
        assert (total.availability, total.lowest_availability, total.observed_s) == (0.75, 0.5, 60)
        assert (total.sites_enrolled, total.sites_online, total.gpus_online) == (2, 1.5, 3)
        assert [(site.site, site.availability, site.offline_s) for site in found.least_available] == [
            ("south", 0.5, 30)
        ]


def test_a_sample_uses_the_cached_condition(store):
    sample(store, MIDNIGHT_S, ["north"])
    site_status.refresh_stale(store, MIDNIGHT_S)
    Recorder(store).sample(MIDNIGHT_S + INTERVAL_S)
    total = read(store, MIDNIGHT_S + 60).total
    assert (total.availability, total.observed_s) == (0.5, 2 * INTERVAL_S)


def test_an_outage_of_the_centre_and_the_reconnection_after_it_are_a_gap(store):
    sample(store, MIDNIGHT_S, ["north", "south"])
    sample(store, MIDNIGHT_S + 60, [], heartbeat_s=MIDNIGHT_S)  # the gateway is down
    restart_s = MIDNIGHT_S + 180  # before that, the control plane was down too
    sample(store, restart_s, ["north"], gateway_started_s=restart_s)
    sample(store, restart_s + 60, ["north"], gateway_started_s=restart_s)
    sample(store, restart_s + 120, ["north"], gateway_started_s=restart_s)  # south has had time to reconnect
    sample(store, restart_s + 180, ["north", "south"], gateway_started_s=restart_s + 175)  # all are back at once
    points = read(store, restart_s + 200).points[-7:]
    assert [point.availability for point in points] == [1, None, None, None, None, 0.5, 1]
    assert [point.gpus_busy for point in points] == [0, None, None, None, None, 0, 0]


def test_each_site_is_judged_only_while_it_was_enrolled(store):
    """Sites join and leave at random; the expected times are summed from the samples directly."""
    with store.write() as session:
        session.add_all(control_planes.a_site(f"site-{number}") for number in range(3, 9))
    draw, expected = np.random.default_rng(1), np.zeros((9, 2))
    with store.write() as session:
        for index in range(16):
            states = draw.integers(0, 3, size=1 + index // 2)
            online, offline = (np.flatnonzero(states == state) + 1 for state in (1, 2))
            availability_history.record(session, Sample(online, offline), MIDNIGHT_S + 300 * index, 15)
            expected[online, 0] += 15
            expected[offline] += 15
    with store.read() as session:
        for preset in ("6h", "1y"):
            span = time_range.parse(now_s := MIDNIGHT_S + 5000, preset)
            for number, site in session.execute(select(Site.number, Site.id)).all():
                total = history.site_history(session, now_s, site, span).total
                assert [total.enrolled_s, total.offline_s] == expected[number].tolist()
            shares = sorted(1 - offline_s / enrolled_s for enrolled_s, offline_s in expected if offline_s)
            found = history.history(session, now_s, span).least_available
            assert [site.availability for site in found] == pytest.approx(shares[:5])


def test_a_new_site_does_not_inherit_the_history_of_a_forgotten_one(store):
    sample(store, MIDNIGHT_S, ["north"])
    with store.write() as session:
        availability_history.forget_sites(session)
    sample(store, MIDNIGHT_S + INTERVAL_S, ["north", "south"])
    found = read(store, MIDNIGHT_S + 60)
    assert (found.total.availability, found.least_available) == (0.75, ())


def test_round_quantiles_agree_with_numpy_to_one_percent(store):
    durations_s = np.random.default_rng(2).lognormal(3, 1.2, round_history.BATCH_ROUNDS + 50).tolist()
    add_rounds(store, durations_s)
    collect(store, now_s := MIDNIGHT_S + 3000)
    collect(store, now_s)
    for preset in ("1h", "1y"):
        total = read(store, now_s, preset).total
        assert (total.rounds, total.round_max_s) == (len(durations_s), pytest.approx(max(durations_s)))
        expected = np.quantile(durations_s, [0.5, 0.95], method="inverted_cdf")
        assert [total.round_median_s, total.round_p95_s] == pytest.approx(expected, rel=0.01)


def test_gpu_time_is_spread_over_the_time_of_training(store):
    add_rounds(store, [150], reports=[{"device": "cuda", "wall_s": 120}] * 2 + [{"device": "cpu", "wall_s": 99}])
    collect(store, MIDNIGHT_S + 180)
    found = read(store, MIDNIGHT_S + 180)
    assert [point.gpus_busy for point in found.points[-3:]] == [1, 2, 1]
    assert (found.total.gpu_s, found.total.updates, found.total.unmeasured_updates) == (240, 3, 0)


def test_gpu_time_is_unknown_with_secure_aggregation(store):
    add_rounds(store, [10], reports=[None, None], phase="secagg")
    collect(store, MIDNIGHT_S + 60)
    total = read(store, MIDNIGHT_S + 60).total
    assert (total.rounds, total.gpu_s, total.unmeasured_updates) == (1, None, 2)


def test_a_site_cannot_report_more_gpu_time_than_the_round_took(store):
    invalid = [{"device": "cuda", "wall_s": value} for value in ("long", -1, float("nan"), float("inf"), None)]
    add_rounds(store, [10], reports=[{"device": "cuda", "wall_s": 10**400}, {"device": [], "wall_s": 1}, *invalid])
    collect(store, MIDNIGHT_S + 60)
    total = read(store, MIDNIGHT_S + 60).total
    assert (total.gpu_s, total.unmeasured_updates) == (10, 6)


def test_rounds_and_gpu_time_of_other_projects_are_hidden(store):
    add_rounds(store, [10], reports=[{"device": "cuda", "wall_s": 5}])
    collect(store, now_s := MIDNIGHT_S + 600)
    alone = read(store, now_s)
    add_rounds(store, [500], project="xray", reports=[{"device": "cuda", "wall_s": 400}])
    collect(store, now_s)
    assert read(store, now_s, visible={"default"}) == alone
    assert read(store, now_s, visible=set()).total.rounds == 0
    assert read(store, now_s).total.gpu_s == pytest.approx(405)


def test_the_history_outlives_rounds_and_is_copied_into_backups(store, tmp_path):
    sample(store, MIDNIGHT_S, ["north"])
    run = add_rounds(store, [10, 20], reports=[control_planes.TRAINED])
    with store.write() as session:
        round_history.collect(session, now_s := MIDNIGHT_S + 60, run=run)
        for table in (RoundReply, Round):
            session.execute(delete(table))
    copy(store, backup := Store(tmp_path / "backup.db"))
    found = read(backup, now_s)
    backup.close()
    assert found == read(store, now_s)
    assert (found.total.rounds, found.total.gpu_s, found.total.availability) == (2, 30, 0.5)


def test_old_buckets_are_deleted_but_coarser_ones_keep_their_values(store):
    sample(store, MIDNIGHT_S, ["north"])
    add_rounds(store, [10])
    collect(store, MIDNIGHT_S + 60)
    for step_s, retention_s in buckets.RETENTION_S.items():
        with store.write() as session:
            buckets.prune(session, MIDNIGHT_S + retention_s + step_s)
            for table in (AvailabilityBucket, RoundBucket):
                kept = session.scalars(select(table.step_s).order_by(table.step_s)).all()
                assert kept == [size for size in buckets.RETENTION_S if size > step_s]
        if step_s < DAY_S:
            total = read(store, MIDNIGHT_S + retention_s + step_s, "1y").total
            assert (total.availability, total.rounds) == (0.5, 1)


def test_rounds_from_before_an_upgrade_appear_without_an_availability(store):
    add_rounds(store, [10], opened_s=MIDNIGHT_S - 200 * DAY_S)
    collect(store, MIDNIGHT_S)
    total = read(store, MIDNIGHT_S, "1y").total
    assert (total.rounds, total.round_median_s, total.availability) == (1, 10, None)
    with store.read() as session:
        assert session.scalar(select(func.count()).select_from(RoundBucket)) == 1


@pytest.mark.parametrize("age_s", [0, 11 * HOUR_S, 2 * DAY_S, 13 * DAY_S, 99 * DAY_S, 900 * DAY_S])
def test_any_range_has_few_points_of_a_resolution_that_is_still_stored(age_s):
    now_s = MIDNIGHT_S + 12_345.6
    for length_s in (1, *time_range.PRESETS_S.values(), 124 * 60, 731 * DAY_S):
        from_s, to_s = now_s - age_s - length_s, now_s - age_s
        span = time_range.parse(now_s, "", str(from_s), str(to_s))
        assert from_s - span.bucket_s < span.from_s <= from_s < to_s <= span.to_s < to_s + span.bucket_s
        assert 1 <= len(span.starts_s) <= time_range.MAX_POINTS
        assert span.bucket_s == DAY_S or span.from_s >= buckets.oldest_start(span.bucket_s, now_s)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("2h", "", ""), "range is '2h'"),
        (("1h", "2026-01-01", ""), "range and from are both set"),
        (("", "yesterday", ""), "from is 'yesterday'"),
        (("", "", "nan"), "to is 'nan'"),
        (("", "2999-01-01", ""), "from is in the future"),
        (("", "2026-01-02", "2026-01-01"), "from is not before to"),
        (("", "2020-01-01", ""), "longer than 731 days"),
        (("", "", "0001-01-01"), "to is in the year 1"),
    ],
)
def test_an_invalid_range_names_the_parameter(arguments, message):
    with pytest.raises(InputError, match=message):
        time_range.parse(MIDNIGHT_S, *arguments)
