"""``Idempotency-Key`` on the routes that submit a run."""

import base64
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import select

from server.actions.runs import RunActions
from server.flower import fab
from server.scheduler import uploaded_tasks
from server.store import audit
from server.store.tables import Run

APP = Path(__file__).parents[2] / "e2e" / "apps" / "mean"
CONFIG = {"secagg": False, "run": {"name": "weekly", "rounds": 2}, "task": {"name": "digits"}}
REQUESTS = {"run file": {"config": CONFIG}, "app": {"app": str(APP)}}


def post(client, key, body=REQUESTS["run file"], route="runs"):
    return client.post(f"/api/v1/{route}", json=body, headers={} if key is None else {"Idempotency-Key": key})


def submitted(control_plane):
    """Return the names of the runs in the store, in the audit log, and on disk."""
    with control_plane.store.read() as session:
        rows = set(session.scalars(select(Run.name).where(Run.state == "queued")))
        audited = {row.subject for row in audit.rows(session) if row.action == "run.start"}
    return rows, audited, {path.name for path in control_plane.app.state.context.home.runs.glob("*")}


def test_a_repeated_request_returns_the_same_run_and_another_request_is_refused(shared_control_plane):
    client = shared_control_plane.client()
    first = post(client, "repeated")
    assert (first.status_code, first.headers.get("Idempotent-Replayed")) == (201, None)
    before = submitted(shared_control_plane)
    reordered = {"priority": 0, "config": dict(reversed(CONFIG.items()))}
    in_body = {"config": CONFIG, "idempotency_key": "repeated"}
    for again in (post(client, "repeated", reordered), post(client, '"repeated"'), post(client, None, in_body)):
        assert (again.status_code, again.json(), again.headers["Idempotent-Replayed"]) == (201, first.json(), "true")
    for change in ({"priority": 1}, {"project": "xray"}, {"config": {**CONFIG, "run": {"rounds": 3}}}):
        other = post(client, "repeated", {"config": CONFIG, **change})
        assert other.status_code == 422
        assert f"belongs to run {first.json()['name']}, whose request was different" in other.json()["detail"]
    assert submitted(shared_control_plane) == before


def test_a_key_belongs_to_its_user(shared_control_plane):
    ada, bob = shared_control_plane.user("ada", "operator"), shared_control_plane.user("bob", "operator")
    names = [post(client, "shared").json()["name"] for client in (ada, bob, ada, bob)]
    assert names[0] == names[2] != names[1] == names[3]


def test_a_refused_request_does_not_use_its_key(shared_control_plane):
    assert post(shared_control_plane.client(), "refused", {"file": "not TOML"}).status_code == 422
    assert post(shared_control_plane.client(), "refused").status_code == 201


def test_a_repetition_succeeds_although_a_new_request_would_be_refused(shared_control_plane):
    client = shared_control_plane.client()
    body = {"config": CONFIG | {"round": {"min_online": 1}}, "sites": {"wing": "east"}}
    client.patch("/api/v1/sites/north/labels", json={"labels": {"wing": "east"}})
    first = post(client, "relabelled", body)
    client.patch("/api/v1/sites/north/labels", json={"labels": {"wing": None}})
    assert post(client, None, body).status_code == 422
    assert post(client, "relabelled", body).json() == {"name": first.json()["name"]}


@pytest.mark.parametrize(
    ("header", "field", "complaint"),
    [
        ("", None, "is not 1 to 255 printable characters"),
        ("k" * 256, None, "is not 1 to 255 printable characters"),
        (None, "line\n", "is not 1 to 255 printable characters"),
        ("one", "two", "differ"),
    ],
    ids=["empty", "long", "newline", "two keys"],
)
def test_an_invalid_key_is_refused(shared_control_plane, header, field, complaint):
    answer = post(shared_control_plane.client(), header, {"config": CONFIG, "idempotency_key": field})
    assert answer.status_code == 422
    assert complaint in answer.json()["detail"]


@pytest.mark.parametrize("kind", REQUESTS)
def test_concurrent_requests_with_one_key_submit_one_run(shared_control_plane, monkeypatch, kind):
    count, enqueue = 4, RunActions._enqueue
    barrier = threading.Barrier(count, timeout=60)

    def enqueue_together(*arguments):
        barrier.wait()  # every request has passed the first check and created a journal
        enqueue(*arguments)

    monkeypatch.setattr(RunActions, "_enqueue", enqueue_together)
    before, key = submitted(shared_control_plane), kind.replace(" ", "-")
    with ThreadPoolExecutor(count) as pool:
        answers = list(pool.map(lambda _: post(shared_control_plane.client(), key, REQUESTS[kind]), range(count)))
    (name,) = {answer.json()["name"] for answer in answers}
    assert sum("Idempotent-Replayed" in answer.headers for answer in answers) == count - 1
    assert [after - earlier for after, earlier in zip(submitted(shared_control_plane), before, strict=True)] == [
        {name}
    ] * 3


def test_an_app_that_is_bundled_and_uploaded_again_is_the_same_run(shared_control_plane, monkeypatch):
    monkeypatch.setattr(uploaded_tasks, "check_confinement", lambda home, kind, config: None)  # depends on the kernel
    bodies = [{"bundle": base64.b64encode(fab.from_directory(APP)).decode()} for _ in range(2)]
    first, again = (post(shared_control_plane.client(), "uploaded", body, "apps") for body in bodies)
    assert (first.status_code, again.json()) == (201, first.json())


@pytest.mark.parametrize("key", ["week 1", " März "])
def test_a_run_accepts_the_keys_that_a_pipeline_accepts(shared_control_plane, key):
    client, body = shared_control_plane.client(), {"config": CONFIG, "idempotency_key": key}
    assert post(client, None, body).json()["name"] == post(client, None, body).json()["name"]
