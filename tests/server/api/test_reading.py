import contextlib
import json
import time

import pytest

from server.store.tables import RoundReply
from server.views.site.condition import clock
from tests.support import control_planes


def test_the_openapi_document_describes_every_route(shared_control_plane):
    document = shared_control_plane.client().get("/api/v1/openapi.json").json()
    assert {"/api/v1/runs", "/api/v1/sites/{id}", "/api/v1/events", "/api/v1/audit/verify"} <= set(document["paths"])
    names = [operation["operationId"] for path in document["paths"].values() for operation in path.values()]
    assert len(names) == len(set(names))
    assert all(operation["summary"] for path in document["paths"].values() for operation in path.values())


def test_every_site_has_a_status_text_and_a_suggested_command(shared_control_plane):
    found = shared_control_plane.client().get("/api/v1/sites").json()
    north, south = found["sites"]["items"]
    assert (north["words"], north["level"]) == ("training round 2 of 20261126-digits", "good")
    since = clock(south["seen_s"], time.time())
    assert (south["words"], south["condition"]) == (f"offline since {since}", "away")
    assert south["advice"] == "at the site: fl site status"
    assert north["gpu"] == "2 × NVIDIA L4"
    assert found["counts"] == {"training": 1, "away": 1}


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({"text": "NOR"}, ["north"]),
        ({"text": "offline"}, ["south"]),
        ({"state": "bad"}, ["south"]),
        ({"state": "training"}, ["north"]),
        ({"state": "active"}, ["north", "south"]),
        ({"label": "region=x"}, []),
    ],
)
def test_sites_are_filtered(shared_control_plane, query, expected):
    found = shared_control_plane.client().get("/api/v1/sites", params=query).json()
    assert [row["id"] for row in found["sites"]["items"]] == expected
    assert (found["total"], found["found"]) == (2, len(expected))


def test_one_site_shows_its_history(shared_control_plane):
    found = shared_control_plane.client().get("/api/v1/sites/north").json()
    assert found["events"][0]["what"] == "approved"
    assert {(reply["round"], reply["outcome"]) for reply in found["replies"]} == {(1, "landed"), (2, "asked")}


def test_a_missing_resource_is_404_with_a_hint(shared_control_plane):
    for path, hint in (("sites/x", "fl server site list"), ("runs/x", "fl run list"), ("models/x", "fl model list")):
        answer = shared_control_plane.client().get(f"/api/v1/{path}")
        assert answer.status_code == 404
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.json()["hint"] == hint


def test_pages_of_runs_hold_each_run_once(control_plane):
    with control_plane.store.write() as session:
        session.add_all([control_planes.a_run(f"run-{number}") for number in range(23)])
    client, found, after = control_plane.client(), [], ""
    while after is not None:
        page = client.get("/api/v1/runs", params={"limit": 7, "after": after}).json()
        found += [run["number"] for run in page["items"]]
        after = page["next"]
    assert found == list(range(25, 0, -1))


@pytest.mark.parametrize("query", [{"limit": 0}, {"limit": 1001}, {"after": "x"}, {"after": "-1"}, {"state": "odd"}])
def test_an_invalid_query_parameter_is_refused_and_named(shared_control_plane, query):
    answer = shared_control_plane.client().get("/api/v1/runs", params=query)
    assert answer.status_code == 422
    assert next(iter(query)) in answer.json()["detail"] or "no run is ever" in answer.json()["detail"]


def test_a_run_reports_its_usage_and_cost(tmp_path):
    from fl.report.prices import Prices

    control_plane = control_planes.create(tmp_path, prices=Prices(kwh=0.5, gpu_hour=3.0, currency="CHF"))
    control_planes.fill(control_plane.store, tmp_path)
    usage = control_plane.client().get("/api/v1/runs/20261126-digits").json()["usage"]
    # Two trainings of 30 s on a GPU, 3600 J each: 2 Wh at 0.5 a kWh, and a minute at 3 an hour.
    assert usage["energy_j"] == 7200
    assert (usage["gpu_s"], usage["cpu_s"], usage["up_bytes"]) == (60, 72, 2048)
    assert usage["cost"] == pytest.approx(0.001 + 0.05)
    assert usage["currency"] == "CHF"
    by_site = control_plane.client().get("/api/v1/usage", params={"by": "site"}).json()
    assert [row["name"] for row in by_site] == ["north", "south"]
    assert sum(row["amount"]["cost"] for row in by_site) == pytest.approx(usage["cost"])


def test_unmeasured_energy_is_null_not_zero(control_plane):
    with control_plane.store.write() as session:
        for reply in session.query(RoundReply):
            reply.report = json.dumps({"wall_s": 1.0, "device": "cpu", "energy_j": None})
    usage = control_plane.client().get("/api/v1/runs/1").json()["usage"]
    assert (usage["energy_j"], usage["measured"], usage["trainings"], usage["gpu_s"]) == (None, 0, 2, 0)


def test_rounds_and_timeline_agree_on_who_took_part(shared_control_plane):
    client = shared_control_plane.client()
    rounds = client.get("/api/v1/runs/1/rounds").json()["items"]
    assert [(entry["number"], entry["state"]) for entry in rounds] == [(2, "open"), (1, "committed")]
    assert rounds[1]["outcomes"] == {"landed": 2}
    assert rounds[1]["metrics"] == {"sites": {"accuracy": 0.75}}
    timeline = client.get("/api/v1/runs/1/timeline", params={"first": 1, "last": 1}).json()
    assert [site["site"] for site in timeline["sites"]] == ["north", "south"]
    assert timeline["sites"][0]["spans"][0]["to_s"] - timeline["sites"][0]["spans"][0]["from_s"] == pytest.approx(30)


def test_runs_are_compared_by_the_settings_in_which_they_differ(control_plane):
    with control_plane.store.write() as session:
        session.add(
            control_planes.a_run("other", config=json.dumps({"run": {"rounds": 5}, "task": {"name": "digits"}}))
        )
    found = control_plane.client().get("/api/v1/compare", params={"run": ["20261126-digits", "other"]}).json()
    assert found["settings"] == {"run.rounds": ["3", "5"]}
    assert found["newest"] == {"sites/accuracy": [0.75, None]}


def test_a_metric_that_is_not_finite_is_null(control_plane):
    from server.store.tables import Metric

    with control_plane.store.write() as session:
        session.add(Metric(run=1, place="sites", name="loss", round=1, value=float("inf")))
    assert control_plane.client().get("/api/v1/runs/1/curves").json()["sites/loss"] == [[1, None]]


def test_a_model_is_downloaded_by_its_alias(shared_control_plane):
    answer = shared_control_plane.client().get("/api/v1/models/production/file")
    assert answer.content == b"arrays"
    assert answer.headers["etag"] == "sha"
    assert shared_control_plane.client().get("/api/v1/models/production").json()["aliases"] == ["production"]


def test_the_status_summarises_sites_and_runs(shared_control_plane):
    found = shared_control_plane.client().get("/api/v1/status").json()
    assert [(one["kind"], one["subject"]) for one in found["troubles"]] == [("away", "south")]
    assert found["sentence"].startswith("1 site is offline since ")
    assert (found["sites"], found["queued"], [run["name"] for run in found["runs"]]) == (2, 1, ["20261126-digits"])


def test_the_queue_hides_other_projects_but_counts_their_positions(control_plane):
    with control_plane.store.write() as session:
        session.add(control_planes.a_run("mine", state="queued", submitted_s=time.time()))
    assert [entry["place"] for entry in control_plane.client().get("/api/v1/queue").json()] == [1, 2]
    (entry,) = control_plane.user("ada", projects=["radiology"]).get("/api/v1/queue").json()
    assert (entry["row"]["name"], entry["place"]) == ("20261126-secret", 2)


def test_an_unavailable_store_gives_503_until_it_recovers(control_plane, request):
    client = control_plane.client()
    assert client.get("/healthz").text == "ok\n"
    control_plane.store.close()
    with contextlib.ExitStack() as recovery:
        if control_plane.store.engine.dialect.name == "postgresql":
            server = request.getfixturevalue("postgres")
            server.stop()
            recovery.callback(server.start)
        else:
            path = control_plane.store.place.path
            away = path.rename(path.with_name("away.db"))
            recovery.callback(away.rename, path)
            path.mkdir()
            recovery.callback(path.rmdir)
        answer = client.get("/api/v1/runs")
        assert answer.status_code == 503
        assert "cannot use" in answer.json()["detail"]
        assert answer.headers["retry-after"] == "5"
        assert client.get("/healthz").status_code == 503
    assert client.get("/api/v1/runs").status_code == 200
