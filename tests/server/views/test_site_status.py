"""Site lists are the same whether the cached site status is fresh, stale or missing."""

import threading
import time

import pytest
from sqlalchemy import select

from server.store import Store
from server.store.rows import invalidate_standing
from server.store.tables import Site, Tally
from server.views.site import site_status
from server.views.site.fleet import counts, fleet, site_rows, worst
from tests.support import control_planes, seeds

NOW_S = 1_790_000_000.0


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    folder = tmp_path_factory.mktemp("standing")
    store = Store(folder / "store.db")
    seeds.fill(store, folder / "models", NOW_S, seeds.Size(sites=300, rounds=5, cohort=40))
    yield store
    store.close()


def settle(store, now_s=NOW_S):
    while site_status.refresh_stale(store, now_s) is not None:
        pass


def look(store, **asked):
    """Read all pages of a query, 100 sites per page."""
    after, ids, found = "", [], None
    while after is not None:
        with store.read() as session:
            found = fleet(session, NOW_S, limit=100, after=after, **asked)
        ids += [row.id for row in found.sites.items]
        after = found.sites.next
    return ids, found.found, found.total, found.counts, found.levels


QUERIES = [
    {},
    {"state": "bad"},
    {"state": "active"},
    {"state": "invited"},
    {"state": "training"},
    {"text": "OFFLINE since"},
    {"text": "north"},
    {"labels": {"region": "north", "device": "gpu"}},
    {"labels": {'a"b': "c"}},
    {"text": "%", "state": "good"},
    {"text": "round 5 of", "visible": ("radiology",)},
    {"text": "round 5 of", "visible": ("default",)},
]


@pytest.mark.parametrize("asked", QUERIES, ids=str)
def test_a_list_is_the_same_with_a_fresh_or_stale_cache(store, asked):
    with store.write() as session:
        invalidate_standing(session, session.scalars(select(Site.id)).all())
    never = look(store, **asked)
    settle(store)
    with store.write() as session:
        assert session.scalar(select(Site.number).where(Site.holds_until_s <= NOW_S)) is None
    assert look(store, **asked) == never
    with store.write() as session:
        invalidate_standing(session, [f"clinic-{number:04d}" for number in range(1, 300, 3)])
    assert look(store, **asked) == never


def test_cached_counts_match_the_rows(store):
    settle(store)
    with store.read() as session:
        rows = site_rows(session, NOW_S)
        tallies = dict(session.execute(select(Tally.standing, Tally.sites)).all())
        conditions, levels = counts(session, NOW_S)
        named = worst(session, NOW_S, most=1000)
    assert sum(tallies.values()) == len(rows) == 300
    assert levels == {level: sum(row.level == level for row in rows) for level in {row.level for row in rows}}
    assert conditions["away"] == sum(row.condition == "away" for row in rows) > 0
    assert {row.id for row in named} == {row.id for row in rows if row.level in ("bad", "warn")}
    assert [row.level for row in named] == sorted(row.level for row in named)


def test_a_site_turns_bad_without_contact_and_good_on_the_next_contact(tmp_path):
    control_plane = control_planes.create(tmp_path)
    control_planes.fill(control_plane.store, tmp_path)
    settle(control_plane.store, time.time())
    later_s = time.time() + 100
    assert site_status.refresh_stale(control_plane.store, later_s) == ["north"]
    with control_plane.store.read() as session:
        assert counts(session, later_s)[1] == {"bad": 2}
    registry = control_plane.actions.sites._registrar.registry
    registry.seen("north", "{}")
    registry.flush()
    assert site_status.refresh_stale(control_plane.store, time.time()) == ["north"]
    with control_plane.store.read() as session:
        assert counts(session, time.time())[0] == {"training": 1, "away": 1}


def test_the_refresh_loop_reports_level_changes_and_stops(tmp_path):
    control_plane = control_planes.create(tmp_path)
    control_planes.fill(control_plane.store, tmp_path)
    reported, ended = [], threading.Event()

    def changed(site):
        reported.append(site)
        if len(reported) == 2:
            ended.set()

    site_status.refresh_forever(control_plane.store, ended, changed)
    assert sorted(reported) == ["north", "south"]
