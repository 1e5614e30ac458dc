"""Applying and controlling pipelines through the REST API, on a control plane without an executor."""

import datetime
import json

import pytest
from sqlalchemy import select

from server.store import pipelines as stored
from server.store.tables import Audit, Pipeline, Run
from tests.support import control_planes

API = "/api/v1"
RUN = {"secagg": False, "run": {"rounds": 3}, "task": {"name": "digits"}}
GATE = {"sites": {"accuracy": {"at_least": 0.9}}}
WEEKLY = {"run": RUN, "schedule": "0 20 * * FRI", "time_zone": "Europe/Berlin", "gate": GATE, "promote": "production"}
PRIVATE = {**RUN, "privacy": {"epsilon": 3.0, "query_epsilon": 0.5}, "secagg": {}}
TABLE = {"name": "tabular", "columns": ["x"], "target": "y", "classes": ["a", "b"]}


def apply(client, pipelines, **options):
    return client.post(f"{API}/pipelines", json={"pipelines": pipelines, "source": "git", **options})


def changes(response):
    assert response.status_code == 200, response.text
    return {change["name"]: change for change in response.json()["changes"]}


def actions(response):
    return {name: change["action"] for name, change in changes(response).items()}


def audited(control_plane):
    with control_plane.store.read() as session:
        return list(
            session.scalars(select(Audit.action).where(Audit.action.startswith("pipeline.")).order_by("number"))
        )


def row(client, name="weekly"):
    return client.get(f"{API}/pipelines/{name}").json()["row"]


def true_conditions(client):
    return {condition["type"] for condition in row(client)["conditions"] if condition["status"] == "True"}


def test_applying_is_idempotent_and_a_change_starts_a_generation(control_plane):
    client = control_plane.client()
    assert actions(apply(client, {"weekly": WEEKLY}, dry_run=True)) == {"weekly": "create"}
    assert (client.get(f"{API}/pipelines").json(), audited(control_plane)) == ([], [])
    apply(client, {"weekly": WEEKLY}, revision="a")
    created = row(client)
    next_time = datetime.datetime.fromtimestamp(created["next_s"], datetime.UTC)
    assert (next_time.weekday(), next_time.minute, next_time.hour in (18, 19)) == (4, 0, True)

    same = {**dict(reversed(WEEKLY.items())), "priority": 0}
    assert actions(apply(client, {"weekly": same}, revision="a")) == {"weekly": "unchanged"}
    assert (row(client), audited(control_plane)) == (created, ["pipeline.create"])
    assert actions(apply(client, {"weekly": same}, revision="b")) == {"weekly": "unchanged"}
    assert row(client) == {**created, "revision": "b"}

    with control_plane.store.write() as session:
        session.scalar(select(Pipeline)).next_s = 1000.0  # missed during an outage
    longer = {**WEEKLY, "run": {**RUN, "run": {"rounds": 30}}}
    change = changes(apply(client, {"weekly": longer}))["weekly"]
    assert change["differences"] == [{"key": "run.run.rounds", "before": 3, "after": 30}]
    assert (row(client)["generation"], row(client)["next_s"]) == (2, 1000.0)
    apply(client, {"weekly": {**longer, "time_zone": "UTC"}})
    assert row(client)["next_s"] % 86_400 == 20 * 3600
    assert audited(control_plane) == ["pipeline.create", "pipeline.sync", "pipeline.update", "pipeline.update"]


def test_a_count_and_a_fraction_of_equal_value_are_different_settings(control_plane):
    apply(control_plane.client(), {"weekly": {**WEEKLY, "min_new_data": 1}})
    assert actions(apply(control_plane.client(), {"weekly": {**WEEKLY, "min_new_data": 1.0}})) == {"weekly": "update"}


def test_pruning_deletes_only_within_the_project_and_source(control_plane):
    client = control_plane.client()
    apply(client, {"kept": WEEKLY, "weekly": WEEKLY})
    apply(client, {"other-source": WEEKLY}, source="helm")
    apply(client, {"other-project": WEEKLY}, project="radiology")
    client.put(f"{API}/pipelines/manual", json=WEEKLY)
    client.put(f"{API}/pipelines/weekly", json={**WEEKLY, "priority": 1})
    client.post(f"{API}/pipelines/weekly/trigger")
    assert apply(client, {}, prune=True, source="").status_code == 422
    assert apply(client, {"kept": {}}, prune=True).status_code == 422
    assert actions(apply(client, {"kept": WEEKLY}, prune=True)) == {"kept": "unchanged", "weekly": "delete"}
    names = [pipeline["name"] for pipeline in client.get(f"{API}/pipelines").json()]
    assert names == ["kept", "manual", "other-source", "other-project"]

    assert client.get(f"{API}/pipelines/weekly/executions/1").json()["definition"]["priority"] == 1
    assert client.post(f"{API}/pipelines/weekly/trigger").status_code == 404
    assert client.post(f"{API}/pipelines/weekly/cancel").json()["state"] == "cancelled"
    assert changes(apply(client, {"weekly": WEEKLY}))["weekly"]["generation"] == 3
    assert client.post(f"{API}/pipelines/weekly/trigger").json()["number"] == 2


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"shedule": "@daily"}, "unknown key shedule"),
        ({"schedule": "0 0 20 * * FRI"}, "must have 5 fields"),
        ({"time_zone": "Berlin"}, "time_zone is 'Berlin'"),
        ({"schedule": None, "starting_deadline_s": 60}, "starting_deadline_s applies to scheduled times"),
        ({"run": "run.toml"}, "run is a path"),
        ({"run": None}, "neither run nor model"),
        ({"run": None, "model": "production"}, "promote applies to training"),
        ({"model": "production"}, "run and model exclude each other"),
        ({"promote": None, "release": {}}, "promote is unset"),
        ({"promote": "1"}, "promote is '1'"),
        ({"release": {"soak_s": 60}}, "release.soak_s applies to canary sites"),
        ({"sites": {"gpu": True}}, "sites.gpu is True"),
        ({"gate": {}}, "gate: the gate sets no threshold"),
        ({"gate": {"against": GATE["sites"]}, "promote": None}, "gate.against needs a baseline"),
        ({"gate": {"worst_site": GATE["sites"]}, "run": {**RUN, "secagg": {}}}, "gate: worst_site needs"),
        ({"run": {**RUN, "run": {"rounds": 0}}}, "run: run.rounds is 0"),
        ({"run": {**RUN, "strategy": {"name": "fedavrg"}}}, "run: unknown strategy fedavrg"),
        ({"run": {"task": {"name": "mine:Task"}}}, "its module was not submitted"),
        ({"run": {**RUN, "measure": {"question": "readiness"}}}, "[measure] trains no model"),
        ({"run": {**RUN, "simulation": {}}}, "[simulation] is for fl sim"),
        ({"run": {**RUN, "personalisation": {"method": "fedbn"}}, "release": {}}, "needs a complete model"),
        ({"run": {"task": TABLE, "data": {"scale": "site"}}, "release": {}}, "[release] needs an exported model"),
        ({"run": PRIVATE, "min_new_data": 0.05}, "which [privacy] does not allow"),
        ({"run": {**RUN, "training": {"learning_rate": float("nan")}}}, "run.training.learning_rate is nan"),
        ({"run": {**RUN, "run": {"purpose": "\ud800"}}}, "not valid Unicode"),
        ({"run": {**RUN, "run": {"purpose": "x" * 300_000}}}, "must have at most 262144"),
    ],
)
def test_one_invalid_definition_prevents_the_whole_apply(shared_control_plane, change, message):
    bad = {key: value for key, value in {**WEEKLY, **change}.items() if value is not None}
    body = json.dumps({"pipelines": {"a": WEEKLY, "b": bad}, "files": {"b": "dir/b.toml"}})
    response = shared_control_plane.client().post(
        f"{API}/pipelines", content=body, headers={"Content-Type": "application/json"}
    )
    assert response.status_code == 422
    assert response.json()["detail"].startswith("dir/b.toml: ")
    assert message in response.json()["detail"]
    assert audited(shared_control_plane) == []


def test_an_apply_reports_epsilon_and_what_would_fail_later(control_plane):
    with control_plane.store.write() as session:  # the run of the alias production
        session.get(Run, 1).config = json.dumps({"task": {"name": "digits", "network": "linear"}})
    voted = {**GATE, "against": GATE["sites"]}
    found = changes(
        apply(
            control_plane.client(),
            {
                "weekly": WEEKLY,
                "private": {**WEEKLY, "run": PRIVATE},
                "warm": {**WEEKLY, "warm_start": "production", "gate": voted},
                "other-data": {**WEEKLY, "run": {**RUN, "task": TABLE, "data": {"scale": "all"}}, "gate": voted},
                "labels": {**WEEKLY, "sites": {"gpu": "yes"}},
                "metric": {**WEEKLY, "gate": {"sites": {"auroc": {"at_least": 0.9}}}},
                "monitor": {"model": "staging", "gate": GATE},
                "ungated": {"run": RUN, "promote": "production"},
            },
        )
    )
    assert {name: change["epsilon"] for name, change in found.items() if change["epsilon"]} == {"private": 3.0 + 0.5}
    expected = {
        "private": "secure aggregation needs at least 3 sites, but only 2 can take part",
        "warm": "warm_start: model 1 (production) was trained with another task.network",
        "other-data": "gate: the run's model and model 1 cannot be compared",
        "labels": "no site has the labels gpu=yes",
        "metric": "gate: sites.auroc is not in the run's evaluation.metrics",
        "monitor": "model: the alias staging does not exist",
        "ungated": "there is no gate",
    }
    for name, change in found.items():
        assert [text.startswith(expected[name]) for text in change["warnings"]] == [True] * (name in expected), change


def test_a_trigger_is_deduplicated_by_its_key_and_never_runs_twice_at_once(control_plane):
    client, url, key = control_plane.client(), f"{API}/pipelines/weekly/trigger", {"Idempotency-Key": "load-17"}
    apply(client, {"weekly": WEEKLY})
    first, again = client.post(url, headers=key), client.post(url, headers=key)
    assert (first.status_code, again.status_code, again.json()) == (201, 200, first.json())
    assert client.post(url).status_code == 409
    assert client.post(f"{url}?force=true", headers=key).status_code == 422
    assert client.post(url, headers={"Idempotency-Key": "k" * 256}).status_code == 422
    assert true_conditions(client) == {"Ready", "Running"}
    assert [client.post(f"{API}/pipelines/weekly/cancel").status_code for _ in range(2)] == [200, 409]
    assert client.post(url, headers=key).json()["state"] == "cancelled"
    assert client.post(url).json()["number"] == 2

    page = client.get(f"{API}/executions?pipeline=weekly&limit=1").json()
    rest = client.get(f"{API}/executions?pipeline=weekly&after={page['next']}").json()
    assert ([item["number"] for item in page["items"] + rest["items"]], rest["next"]) == ([2, 1], None)
    assert [item["number"] for item in client.get(f"{API}/executions?state=cancelled").json()["items"]] == [1]


def test_an_apply_ends_only_the_suspension_that_the_definition_caused(control_plane):
    client, url = control_plane.client(), f"{API}/pipelines/weekly"
    apply(client, {"weekly": {**WEEKLY, "suspend": True}})
    assert (row(client)["next_s"], true_conditions(client)) == (None, {"Ready", "Suspended"})
    assert [client.post(f"{url}/{action}").status_code for action in ("resume", "trigger")] == [409, 409]
    apply(client, {"weekly": WEEKLY})
    assert row(client)["next_s"]

    apply(client, {"weekly": {**WEEKLY, "suspend": True}})
    client.post(f"{url}/suspend?reason=labels are wrong")
    (warning,) = changes(apply(client, {"weekly": {**WEEKLY, "schedule": "@daily"}}))["weekly"]["warnings"]
    assert ("labels are wrong" in warning, row(client)["next_s"]) == (True, None)
    client.post(f"{url}/resume")
    assert (bool(row(client)["next_s"]), true_conditions(client)) == (True, {"Ready"})


def test_repeated_failures_show_as_conditions_until_the_pipeline_is_resumed(control_plane):
    client, seen = control_plane.client(), []
    apply(client, {"weekly": WEEKLY})
    for _ in range(stored.MAX_FAILURES):
        client.post(f"{API}/pipelines/weekly/trigger")
        with control_plane.store.write() as session:
            running = stored.execution_in_state(session, stored.find(session, "default", "weekly"), "running")
            stored.finish_execution(session, running, "failed", "no sites", now_s=1.0)
        seen.append(true_conditions(client))
    assert seen == [set(), set(), {"Stalled", "Suspended"}]
    client.post(f"{API}/pipelines/weekly/resume")
    assert true_conditions(client) == {"Ready"}


def test_nobody_gains_the_permissions_of_another_user(control_plane):
    admin, bob = control_plane.user("root", "admin"), control_plane.user("bob", "operator", ["default"])
    restricted = {**WEEKLY, "run": {"task": {**TABLE, "centre": str(control_plane.folder / "secret.csv")}}}
    assert actions(apply(admin, {"weekly": restricted})) == {"weekly": "create"}
    for definition in (restricted, {**restricted, "promote": "mine"}):
        assert "task.centre: project default may not use" in apply(bob, {"weekly": definition}).json()["detail"]
    execution = bob.post(f"{API}/pipelines/weekly/trigger").json()
    assert (execution["triggered_by"], execution["author"]) == ("bob", "root")

    apply(bob, {"weekly": WEEKLY})
    for action in ("suspend", "resume", "suspend"):
        assert admin.post(f"{API}/pipelines/weekly/{action}").status_code == 204
    assert (row(admin)["author"], row(admin)["last"]["author"]) == ("bob", "root")

    control_plane.users.set_role(control_planes.OPERATOR, "bob", "operator", ["radiology"])
    assert "its author bob may no longer start runs" in admin.post(f"{API}/pipelines/weekly/resume").json()["detail"]
    change = changes(apply(admin, {"weekly": WEEKLY}))["weekly"]
    assert (change["differences"], change["generation"]) == ([{"key": "author", "before": "bob", "after": "root"}], 2)
    assert admin.post(f"{API}/pipelines/weekly/resume").status_code == 204


def test_a_name_is_resolved_among_the_users_projects(control_plane):
    one, both = control_plane.user("one", "operator", ["a"]), control_plane.user("both", "operator", ["a", "b"])
    assert apply(both, {"weekly": WEEKLY}).status_code == 404
    assert apply(one, {"weekly": WEEKLY}).json()["project"] == "a"
    apply(both, {"weekly": WEEKLY}, project="b")
    assert row(one)["project"] == "a"
    assert "exists in several projects: a, b" in both.post(f"{API}/pipelines/weekly/trigger").json()["detail"]
    control_plane.actions.projects.update(control_planes.OPERATOR, "b", is_archived=True)
    assert both.post(f"{API}/pipelines/weekly/trigger?project=b").status_code == 409
    assert apply(both, {"new": WEEKLY}, project="b").status_code == 409
    assert both.get(f"{API}/executions").json()["items"] == []


def test_a_project_has_a_limited_number_of_pipelines(control_plane, monkeypatch):
    monkeypatch.setattr("server.actions.pipelines.MAX_PIPELINES", 2)
    apply(control_plane.client(), {"a": WEEKLY, "b": WEEKLY})
    assert "would have 3 pipelines" in apply(control_plane.client(), {"c": WEEKLY}).json()["detail"]
    assert actions(apply(control_plane.client(), {"c": WEEKLY}, prune=True)) == {
        "a": "delete",
        "b": "delete",
        "c": "create",
    }
