"""API changes that the dashboard does not offer: Flower apps, site labels, renames and new join tokens."""

import json
from pathlib import Path

import pytest

from fl.link.token import decode
from server.store import audit

APP = Path(__file__).parents[2] / "e2e" / "apps" / "mean"


def last(control_plane):
    with control_plane.store.read() as session:
        *_, row = audit.rows(session)
        return row.action, row.subject, row.who, json.loads(row.after)


def test_the_local_operator_can_submit_a_flower_app(control_plane):
    wanted = {"app": str(APP), "app_config": {"rounds": 2}, "project": "xray", "priority": 3}
    answer = control_plane.client().post("/api/v1/runs", json=wanted)
    assert answer.status_code == 201, answer.text
    row = control_plane.client().get(f"/api/v1/runs/{answer.json()['name']}").json()["row"]
    assert (row["state"], row["project"], row["priority"], row["can"]) == ("queued", "xray", 3, ["pause", "stop"])
    assert last(control_plane)[0] == "run.start"


def test_simulation_tables_are_ignored_with_a_note(control_plane):
    client, file = control_plane.client(), 'secagg = false\nrun.seed = 1\n[task]\nname = "digits"\n'
    answers = [client.post("/api/v1/runs", json={"file": text}) for text in (file, f"{file}[population]\nsites = 9")]
    notes = [answer.headers.get("Fedfleet-Note") for answer in answers]
    assert notes == [None, "ignoring the simulation settings in [population]"]
    plain, other = (client.get(f"/api/v1/runs/{answer.json()['name']}").json()["config"] for answer in answers)
    assert plain == other


def test_a_remote_user_cannot_run_a_directory_of_the_centre(shared_control_plane):
    answer = shared_control_plane.user("ada", "admin").post("/api/v1/runs", json={"app": str(APP)})
    assert answer.status_code == 403
    assert "only the local operator can name a directory" in answer.json()["detail"]


@pytest.mark.parametrize(
    ("wanted", "complaint"),
    [
        ({"app": str(APP), "file": "x"}, "one of file, config and app"),
        ({}, "one of file, config and app"),
        ({"app": str(APP), "sites": {"region": "north"}}, "no site has the labels region=north"),
        ({"app": str(APP), "app_config": {"round": 2}}, "unknown run config key round"),
        ({"app": "/nowhere"}, "no such directory"),
    ],
)
def test_an_app_that_cannot_be_run_is_refused(shared_control_plane, wanted, complaint):
    answer = shared_control_plane.client().post("/api/v1/runs", json=wanted)
    assert answer.status_code == 422, answer.text
    assert complaint in answer.json()["detail"]


def test_a_site_is_labelled_renamed_and_invited_again_and_each_is_in_the_audit(control_plane):
    client = control_plane.user("ada", "operator")
    assert client.patch("/api/v1/sites/north/labels", json={"labels": {"region": "n", "gpu": "l4"}}).status_code == 204
    assert client.patch("/api/v1/sites/north/labels", json={"labels": {"gpu": None}}).status_code == 204
    assert last(control_plane) == ("site.label", "north", "ada", {"labels": {"region": "n"}})
    renamed = client.post("/api/v1/sites/north/rename", json={"id": "far-north"}).json()
    assert decode(renamed["token"]).site == "far-north"
    assert last(control_plane)[:3] == ("site.rename", "north", "ada")
    again = client.post("/api/v1/sites/far-north/rejoin", json={"hours": 1}).json()
    assert decode(again["token"]).new_keys
    action, subject, _, after = last(control_plane)
    assert (action, subject, set(after)) == ("site.rejoin", "far-north", {"expires_s", "new_keys"})
    assert client.post("/api/v1/sites/far-north/rename", json={"id": "south"}).status_code == 422
    assert client.get("/api/v1/sites/north").status_code == 404


def test_only_site_operators_can_record_a_rollout(control_plane):
    note = {"rollout": "20261126-1", "what": "begin", "version": "0.3.1", "status": "running", "sites": {"waiting": 3}}
    assert control_plane.user("eve", "viewer").post("/api/v1/fleets/test/rollouts", json=note).status_code == 403
    assert control_plane.user("ada", "operator").post("/api/v1/fleets/test/rollouts", json=note).status_code == 204
    recorded = {"version": "0.3.1", "status": "running", "sites": {"waiting": 3}}
    assert last(control_plane) == ("fleet.begin", "test/20261126-1", "ada", recorded)
    assert control_plane.client().post("/api/v1/fleets/test/rollouts", json={**note, "what": "odd"}).status_code == 422
