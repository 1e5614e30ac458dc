"""A server that follows a model directory: switches, failed versions, shadow mode, counters and idle unloading."""

import concurrent.futures
import shutil
import threading
import time

import numpy as np
import pytest

from fl.errors import ConfigError
from fl.predict.manifest import Input
from fl.serving import directory, drift, status
from fl.serving import server as server_module
from fl.serving.directory import State
from tests.support.artifacts import ROW, expected
from tests.support.model_server import add_version, request, running, until

NAME = "production"


class Site:
    """Writes the directory as a site's link does, and reads the status port."""

    def __init__(self, root, server):
        self.root, self.server = root, server

    def add(self, number, **artifact):
        return add_version(self.root, NAME, number, **artifact)

    def path(self, number):
        return directory.model_path(self.root, NAME, number)

    def write(self, **roles):
        state = State(**roles)
        directory.write_state(self.root, NAME, state)

        def is_applied():
            model = self.server.repository.models.get(NAME)
            if model is None or any(version.state == "loading" for version in model.versions):
                return False
            return all(
                getattr(getattr(model, role), "number", 0) == getattr(getattr(state, role), "number", 0)
                for role in ("active", "shadow", "previous")
            )

        until(is_applied)

    def status(self):
        return status.Status.from_json(self.server.http.get(self.server.status_url + status.PATH).content).model(NAME)

    def infer(self, columns=ROW, version=""):
        return self.server.http.post(
            f"/v2/models/{NAME}{version and '/versions/'}{version}/infer", json=request(columns)
        )

    def answering(self):
        return int(self.infer().raise_for_status().json()["model_version"])


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    root = tmp_path_factory.mktemp("site") / "models"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server_module, "POLL_S", 0.005)
        with running(models=root) as server:
            yield Site(root, server)


@pytest.fixture
def site(shared):
    yield shared
    shutil.rmtree(shared.root, ignore_errors=True)
    until(lambda: not shared.server.repository.models)


def flip_a_byte(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def test_a_server_without_a_model_is_ready_and_a_first_candidate_is_not_served(site):
    for url in (site.server.url, site.server.status_url):
        assert site.server.http.get(f"{url}/v2/health/ready").json() == {"live": True, "ready": True}
    assert site.infer().status_code == 404
    first = site.add(1)
    site.write(shadow=first)
    assert (site.status().serving, site.status().version(1).state) == (0, "ready")
    assert (site.infer().status_code, site.infer(version="1").status_code) == (503, 404)
    assert site.server.http.get(f"/v2/models/{NAME}/ready").status_code == 503
    site.write(active=first)
    assert site.answering() == 1
    site.write()
    assert site.infer().status_code == 503


def test_no_request_fails_while_versions_switch_and_old_files_are_deleted(site):
    site.write(active=site.add(1, bias=-1))
    stop, seen = threading.Event(), set()

    def send():
        while not stop.is_set():
            answer = site.infer().raise_for_status().json()
            number = int(answer["model_version"])
            np.testing.assert_allclose(answer["outputs"][1]["data"], expected([61], [0], bias=-number)[0], atol=1e-6)
            seen.add(number)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        clients = [pool.submit(send) for _ in range(2)]
        try:
            for number in (2, 3, 4):
                site.write(active=site.add(number, bias=-number))
                site.path(number - 1).unlink()
                until(lambda number=number: number in seen or any(client.done() for client in clients))
        finally:
            stop.set()
    assert [client.result() for client in clients] == [None, None]
    assert seen >= {2, 3, 4}


@pytest.mark.parametrize(
    ("damage", "reason"),
    [(flip_a_byte, "digest"), (lambda path: path.unlink(), "No such file"), (None, "self-test")],
    ids=["changed byte", "missing file", "failed self-test"],
)
def test_the_old_version_keeps_serving_if_the_new_one_cannot_be_loaded(site, damage, reason):
    site.write(active=site.add(1))
    new = site.add(2, bias=0, broken=None if damage else "selftest")
    if damage:
        damage(site.path(2))
    site.write(active=new)
    found = site.status()
    assert (found.serving, found.version(2).state, site.answering()) == (1, "failed", 1)
    assert reason in found.version(2).error
    assert str(site.root) not in found.version(2).error


def test_the_retained_version_serves_after_a_start_with_a_damaged_file_until_it_is_repaired(site):
    old, new = site.add(1), site.add(2, bias=0)
    flip_a_byte(site.path(2))
    site.write(active=new, previous=old)
    assert site.answering() == 1
    site.path(2).unlink()
    site.add(2, bias=0)
    until(lambda: site.answering() == 2)


def test_a_rollback_needs_no_load(site):
    old = site.add(1)
    site.write(active=site.add(2, bias=0), previous=old)
    assert site.infer(version="1").json()["model_version"] == "1"
    site.path(1).unlink()
    site.write(active=old)
    assert (site.answering(), site.infer(version="2").status_code) == (1, 404)


@pytest.mark.parametrize("text", ["{", "[]", '{"active": {"number": "../1", "digest": "a"}}'])
def test_a_damaged_state_changes_nothing(site, caplog, text):
    site.write(active=site.add(1))
    (site.root / NAME / "state.json").write_text(text)
    with pytest.raises(ConfigError, match="is damaged"):
        directory.read_state(site.root, NAME)
    until(lambda: "the served versions stay unchanged" in caplog.text)
    assert site.answering() == 1


def test_the_status_names_a_schema_difference(site):
    site.write(active=site.add(1), shadow=site.add(2, inputs=(Input(name="crp", kind="number"),)))
    assert site.answering() == 1
    assert site.status().version(2).schema_difference
    assert not site.status().version(1).schema_difference


def test_the_shadow_version_is_compared_with_the_active_one(site):
    site.write(active=site.add(1), shadow=site.add(2, bias=-1))
    ages = [10.0, 30.0, 50.0, 70.0]  # the decision boundaries are at 60 and 20
    assert site.infer({"age": ages, "ward": ["surgery"] * 4}).json()["outputs"][0]["data"] == [0, 0, 0, 1]
    until(lambda: site.status().version(2).counters.shadow_requests)
    counters = site.status().version(2).counters
    assert (counters.requests, counters.shadow_rows, counters.shadow_disagreed, counters.shadow_errors) == (0, 4, 2, 0)
    monitor = drift.Monitor()
    monitor.update(1, site.status().version(1).drift)
    assert [feature.baseline_rows for feature in monitor.of_version(1).values()] == [4, 4, 4]  # two inputs, the score


def test_a_stalled_shadow_version_delays_no_response_and_its_copies_are_dropped(site, monkeypatch):
    site.write(active=site.add(1), shadow=site.add(2, broken="nonfinite"))
    predictor, release = site.server.repository.model(NAME).shadow.predictor, threading.Event()
    monkeypatch.setattr(predictor, "run", lambda encoded, run=predictor.run: release.wait(60) and run(encoded))
    try:
        assert [site.answering() for _ in range(10)] == [1] * 10
        dropped = site.status().version(2).counters.shadow_dropped
    finally:
        release.set()
    assert dropped >= 5
    until(lambda: site.status().version(2).counters.shadow_errors == 10 - dropped)


@pytest.mark.parametrize(("broken", "counter"), [("nonfinite", "non_finite"), ("error", "server_errors")])
def test_a_failure_on_an_ordinary_request_counts_against_the_version(site, caplog, broken, counter):
    site.write(active=site.add(2, broken=broken), previous=site.add(1))
    responses = [site.infer({**ROW, "age": [age]}) for age in (47.11, 1.7e12)]  # a timestamp is large, but ordinary
    assert [response.status_code for response in responses] == [500, 500]
    counters = site.status().version(2).counters
    assert counters.requests == getattr(counters, counter) == counters.non_finite + counters.server_errors == 2
    assert "version 2 of model production failed" in caplog.text
    assert "47.11" not in caplog.text + responses[0].text


@pytest.mark.parametrize("classes", [(0, 1), ()])
def test_a_number_that_overflows_the_model_is_the_fault_of_the_client(site, classes):
    harmless, overflowing = (site.add(n, weights=(w, 1), classes=classes) for n, w in ((1, 0.1), (2, 100)))
    site.write(active=harmless, shadow=overflowing)
    assert site.infer({**ROW, "age": [1e308]}).status_code == site.infer().status_code == 200
    until(lambda: site.status().version(2).counters.shadow_rows)
    site.write(active=overflowing, previous=harmless)
    response = site.infer({**ROW, "age": [1e308]})
    assert (response.status_code, response.json()["error"]) == (
        400,
        "input 'age' has a number that is too large for the model",
    )
    counters = site.status().version(2).counters
    assert (counters.requests, counters.non_finite, counters.shadow_errors) == (0, 0, 0)


def test_a_request_that_the_retained_version_cannot_score_either_is_not_counted(site):
    site.write(active=site.add(2, broken="error", bias=0), previous=site.add(1, broken="error"))
    assert site.infer().status_code == 422
    assert site.status().version(2).counters == status.Counters()


def test_an_idle_model_is_unloaded_and_verified_again_when_it_is_reloaded(site, monkeypatch):
    monkeypatch.setattr(site.server.repository, "_idle_unload_s", 1000)

    def idle():
        site.server.repository.model(NAME).used_s = time.monotonic() - 1001
        until(lambda: not any(version.is_loaded for version in site.status().versions))

    site.write(active=site.add(2, bias=0), previous=site.add(1))
    assert site.answering() == 2
    idle()
    assert site.server.http.get(f"/v2/models/{NAME}").json()["versions"] == ["2", "1"]
    assert (site.status().version(2).state, site.status().version(2).is_loaded) == ("ready", False)
    assert (site.answering(), site.status().version(2).counters.requests) == (2, 2)
    idle()
    flip_a_byte(site.path(2))
    assert site.answering() == 1


def test_a_status_from_a_newer_server_is_parsed_and_other_text_is_refused():
    text = '{"instance": "a", "new": 1, "models": [{"name": "m", "versions": [{"number": 3, "counters": {"new": 1}}]}]}'
    assert status.Status.from_json(text).model("m").version(3).counters.requests == 0
    for other in ("<html>", "[]", '{"instance": 1}'):
        with pytest.raises(ConfigError):
            status.Status.from_json(other)
