"""What ``fl run start`` prints about the training windows that sites have reported."""

import dataclasses
import json
import time

import pytest

from fl.errors import ConfigError
from fl.link import report
from fl.runfile import RunConfig
from server.client import Client
from server.commands.run import first_round
from server.store.tables import Site
from tests.support import control_planes, seeds

HOUR_S = 3600.0


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    folder = tmp_path_factory.mktemp("centre")
    made = control_planes.create(folder)
    seeds.fill(made.store, folder / "home/models", time.time(), seeds.Size(sites=8, rounds=1, cohort=4))
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=made.client()._transport) as client:
        client.made = made
        yield client
    made.store.close()


@pytest.fixture
def announced(client, capsys):
    def announced(*hours, at_s=0.0, **round_):
        """Return the output for four sites with these windows, in hours from now; the others are unrestricted."""
        with client.made.store.write() as session:
            for number, site in enumerate(session.query(Site).order_by(Site.id)):
                site.state = "active" if number < 4 else "revoked"
                spans = hours[number] if number < len(hours) else None
                now_s = time.time()
                spans = spans and tuple((now_s + start * HOUR_S, now_s + end * HOUR_S) for start, end in spans)
                before = report.from_json(site.report or "{}")
                site.report, site.holds_until_s = dataclasses.replace(before, hours=spans).to_json(), 0.0
        tables = {"task": {"name": "digits"}, **round_.pop("tables", {}), "round": round_}
        first_round.announce(client, RunConfig.from_dict(tables), {}, start_s=at_s)
        return capsys.readouterr().err.splitlines()

    return announced


def test_nothing_is_printed_if_all_sites_are_available(announced):
    assert announced() == []
    assert announced([(-1, 30)], [(-1, 30)]) == []
    assert announced([(5, 30)], at_s=time.time() + 6 * HOUR_S) == []


def test_available_sites_are_printed_with_a_table_of_windows(announced):
    *table, last = announced([(5, 9), (29, 33)], [(6, 9)])
    assert [line.split()[1:] for line in table[2:]] == [["any", "hour"]] * 2
    assert table[0].count("–") == 2
    assert last.startswith("2 of 4 sites are available now, 2 from ")
    assert last.endswith("rounds continue without them, unless round.open_for_s is set")
    assert announced([(5, 9)], open_for_s=86_400.0)[-1].endswith("each round stays open for them")


def test_the_earliest_start_with_enough_sites_is_printed(announced):
    hours = [(5, 9)], [(6, 9)], [(7, 9)], [(8, 9)]
    opens = time.strftime("%H:%M", time.localtime(time.time() + 6 * HOUR_S))
    assert f"{opens}, when 2 sites are in their training windows" in announced(*hours)[-1]
    assert announced(*hours, wait_s=60.0) == announced(*hours)
    assert announced(*hours, owner_wait_s=60.0)[-1] == "the run will time out before then: round.owner_wait_s is 60"


def test_a_run_without_overlapping_windows_is_refused_before_it_starts(announced):
    hours = [(0, 2)], [(2, 4)], [(4, 6)], [(6, 8)]
    with pytest.raises(ConfigError, match="no 3 sites have training windows that overlap for 60 min") as refused:
        announced(*hours, tables={"secagg": {}})
    assert "round.deadline_s" in refused.value.hint


def test_the_api_reports_training_windows(client, announced):
    announced([(5, 9)])
    rows = client.fleet(state="active").sites.items
    assert [row.hours is None for row in rows] == [False, True, True, True]
    assert json.dumps(rows[0].hours)
