"""The fleet's history on the fleet page, on a site's page, in the API and in the client."""

import html
import json
import re
import time

import pytest

from server import web
from server.client import Client
from server.store import availability_history, round_history
from server.store.availability_history import Sample
from server.views.site.history import history
from server.views.site.time_range import PRESETS_S, parse
from server.web.history import fleet_section
from tests.support import control_planes

HTML = {"accept": "text/html"}


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory, store_backend):
    """South was offline for half of the samples. The centre was down between them. Two projects trained."""
    made = control_planes.create(folder := tmp_path_factory.mktemp("centre"))
    web.install(made.app)
    control_planes.fill(made.store, folder, now_s := time.time())
    with made.store.write() as session:
        availability_history.record(session, Sample([1], [2], gpus=2), now_s - 1800, 15)
        availability_history.record(session, Sample([1, 2], [], gpus=4), now_s - 600, 15)
        rounds = [
            round_history.Measurement(project, now_s - 900, now_s - 900 + took_s, took_s, now_s - 900, now_s - 860, 1)
            for project, took_s in (("default", 42), ("radiology", 77))
        ]
        round_history.record(session, rounds, now_s)
    yield made
    made.store.close()


def test_the_fleet_page_shows_the_three_charts_and_their_table(control_plane):
    text = control_plane.client().get("/?range=1h", headers=HTML).text
    assert re.findall(r'<p class="value">(.*?) <small>', text) == ["75 %", "42.2 s", "1 min 59 s on GPUs"]  # 42 s ± 1 %
    assert re.search(r'Least available sites.*href="/sites/south\?range=1h".*?<td>50 %', text, re.DOTALL)
    tooltips = [json.loads(found) for found in re.findall(r'<script type="application/json">(.*?)</script>', text)]
    assert [value for value in tooltips[0]["rows"][1][2] if value != "no data"] == ["50 %", "100 %"]
    assert len(tooltips) == 3
    assert "L" not in re.search(r'class="line k-answered" d="(.*?)"', text)[1], "the line bridges the outage"
    assert re.findall(r'<th scope="row">\d+ \w+ \d+ [:\d]+<td>(\d+ %)', text) == ["100 %", "50 %"]


def test_a_page_shows_only_the_rounds_of_the_users_projects(control_plane):
    text = control_plane.user("ada", projects=["radiology"]).get("/", headers=HTML).text
    assert re.findall(r'<p class="value">(.*?) <small>', text) == ["75 %", "1 min 17 s", "1 min 17 s on GPUs"]


def test_a_sites_page_shows_its_own_availability(control_plane):
    text = control_plane.client().get("/sites/south?range=7d", headers=HTML).text
    assert re.findall(r'<p class="value">(.*?) <small>', text) == ["50 %", "15.0 s"]


def test_the_range_and_the_site_filter_keep_each_other(control_plane):
    text = html.unescape(control_plane.client().get("/?range=7d&state=bad", headers=HTML).text)
    assert 'href="/?state=bad&range=7d#history" aria-current="true"' in text
    assert 'href="/?range=7d&state=good#counts"' in text
    assert '<input type="hidden" name="range" value="7d">' in text
    assert '<input type="hidden" name="state" value="bad">' in text


def test_an_invalid_range_is_reported_without_hiding_the_page(control_plane):
    text = control_plane.client().get("/?from=<b>", headers=HTML).text
    assert "Invalid time range: from is &#39;&lt;b&gt;&#39;" in text
    assert 'id="sites"' in text
    answer = control_plane.client().get("/api/v1/history?range=2h")
    assert (answer.status_code, answer.json()["detail"]) == (422, "range is '2h'")


def test_every_range_has_time_ticks_inside_the_chart(control_plane):
    with control_plane.store.read() as session:
        for preset in PRESETS_S:
            now_s = time.time()
            chart = fleet_section(history(session, now_s, parse(now_s, preset))).panels[0].chart
            assert 2 <= len(chart.x_ticks) <= 6, preset
            assert all(62 <= tick.at <= 380 for tick in chart.x_ticks)
            assert chart.y_ticks[-1].label == "100 %"


def test_a_fleet_without_gpus_gets_a_note_instead_of_a_chart(control_plane):
    at_s = time.time() - 500 * 86_400
    with control_plane.store.write() as session:
        availability_history.record(session, Sample([1, 2], []), at_s, 15)
    text = control_plane.client().get(f"/?from={at_s:.0f}&to={at_s + 3600:.0f}", headers=HTML).text
    assert "No online site reported a GPU in this range." in text
    assert "No round was committed in this range." in text
    assert text.count('<figure class="chart">') == 1


def test_the_client_returns_the_same_values(control_plane):
    with Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=control_plane.client()._transport
    ) as client:
        total = client.history("7d").total
        assert (total.availability, total.rounds, total.gpus_online) == (0.75, 2, 3)
        assert client.history(from_s=time.time() - 1200).total.availability == 1
        assert client.site_history("south", "1h").total.offline_s == 15
