"""The commands of the pages on prediction, releases and pipelines work as shown."""

import datetime
import json
import re
import shutil

import pytest

from fl.link import certificates
from fl.system.network import ports
from server.client import Client
from tests.support import egress, pages
from tests.support.sessions import (
    SERVING,
    steps,
)
from tests.support.waiting import wait_until

EXPORT = "docs/how-to/serve-a-model.md#export-the-model"
PREDICT = "docs/how-to/serve-a-model.md#predict-without-a-server"
RELEASE = "docs/how-to/release-a-model.md"
SITE_SERVING = "docs/how-to/release-a-model.md#serve-released-models-at-a-site"
PIPELINES = "docs/how-to/automate-retraining.md"
LIFECYCLE = "docs/tutorials/model-lifecycle.md"
MODEL_SERVER = "docs/how-to/serve-a-model.md"


@pytest.mark.extended
def test_a_model_is_exported_and_predicts_as_the_page_says(session):
    shutil.copytree(pages.ROOT / "examples/patients", session.directory / "examples/patients")
    (session.directory / "visits.csv").write_text(pages.fences(PREDICT, "csv")[0])
    session.follow(EXPORT)
    session.follow(PREDICT)
    names = {}
    exec(pages.fences(PREDICT, "python")[0], names)
    assert (names["scores"]["label"].tolist(), names["label"]) == (["nein", "ja"], "ja")
    assert (session.directory / "scores.csv").read_text().startswith("patient_id,label,")


@pytest.mark.extended
@pytest.mark.skipif(not (shutil.which("curl") and shutil.which("openssl")), reason="needs curl and openssl")
def test_a_model_is_served_as_the_page_says(session, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    shutil.copytree(pages.ROOT / "examples/patients", session.directory / "examples/patients")
    for name, content in zip(("ca.pem", "server.pem", "server.key"), certificates.for_loopback("test"), strict=True):
        (session.directory / name).write_bytes(content)
    (session.directory / "request.json").write_text(*pages.fences(MODEL_SERVER, "json"))
    plain, secure = ports.free_port(), ports.free_port()
    session.names |= {"port 8080": f"port {plain}", ":8080": f":{plain}"}
    session.names |= {"port 8443": f"port {secure}", "localhost:8443": f"localhost:{secure}"}
    session.follow(MODEL_SERVER, without=["fl model predict"])
    (program,) = pages.fences(f"{MODEL_SERVER}#send-a-request", "python")
    assert session.python(program.replace(":8080", f":{plain}")).strip() == "[b'ja']"


def test_a_served_model_is_monitored_and_rolled_back_as_the_page_says(session, monkeypatch):
    from tests.support.serving_site import ServingSite

    (session.directory / ".fedfleet").mkdir()
    with ServingSite(session.directory / ".fedfleet") as site:
        site.start_server()
        site.release(1)
        site.release(2)
        for youngest in (20, 60):
            site.post({"age": [youngest + n / 10 for n in range(500)], "ward": ["surgery"] * 500})
            site.tick()
        site.answer_commands(monkeypatch)
        session.follow(SITE_SERVING)
        assert site.answering() == 1


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_pipelines_are_applied_and_triggered_as_the_page_says(session):
    session.prepare("fl init pipelines")
    session.start("fl up", until="ready at")
    session.follow(PIPELINES, without=[command for command, _ in steps(f"{PIPELINES}#use-kubeflow-pipelines")])
    (program,) = pages.fences(PIPELINES, "python")
    assert "passed the gate" in session.prepare(
        "fl pipeline trigger monitor --follow --idempotency-key labels-of-week-1"
    )
    assert session.python(program).strip().isdigit()


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_model_is_released_and_rolled_back_as_the_page_says(session):
    public_key = re.search(r"[0-9a-f]{64}", session.prepare("fl model key release.key"))[0]
    session.start(f"fl up --num-sites 2 --serve-key {public_key}", until="ready at")
    for seed in (1, 2):
        run_file = f'secagg = false\n[run]\nrounds = 1\nseed = {seed}\n[task]\nname = "digits"\n'
        (session.directory / "run.toml").write_text(run_file)
        session.prepare("fl run start run.toml")
    (session.directory / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.0\n")
    session.prepare("fl model promote 1 production")
    assert "active at 2 of 2 sites" in session.prepare("fl model release production --key release.key")

    def served():
        with Client.of_home(session.directory / ".fedfleet/server") as client:
            return {site.site: site.active for site in client.serving("production").sites}

    def has_reached_both_sites():
        assert list(served().values()) == [2, 2]

    session.prepare(f"fl server site label {min(served())} region=north --home .fedfleet/server")
    session.names |= {" 12 ": " 2 ", "--shadow 1h": "--shadow 1s --detach"}
    session.follow(RELEASE, without=["fl site model"], before={"fl model rollback production": has_reached_both_sites})
    wait_until(lambda: list(served().values()) == [1, 1])


def test_the_lifecycle_tutorial_shows_the_examples_pipeline():
    assert pages.fences(LIFECYCLE, "toml") == [(pages.ROOT / "examples/lifecycle/pipelines/sepsis.toml").read_text()]


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_a_pipeline_rejects_a_worse_model_and_releases_a_better_one_as_the_tutorial_says(session, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    session.copy("lifecycle")
    file, month = (
        session.directory / "examples/lifecycle/pipelines/sepsis.toml",
        datetime.datetime.now(datetime.UTC).month,
    )
    file.write_text(file.read_text().replace("0 20 1 * *", f"0 20 1 {(month + 5) % 12 + 1} *"))  # never during the test
    (request,) = (command for command, _ in steps(LIFECYCLE) if "curl" in command)
    answers = []

    def ask_berlin():
        session.names["127.0.0.1:8500"] = re.search(
            r"berlin serves models at http://([\d.:]+)", session.beside[0].log.read_text()
        )[1]
        answer = json.loads(session.prepare(request.replace("127.0.0.1:8500", session.names["127.0.0.1:8500"])))
        answers.append(answer["model_version"])

    session.follow(LIFECYCLE, before={"python examples/lifecycle/make_table.py march": ask_berlin, request: ask_berlin})
    assert answers == ["1", "2"]
    with Client.of_home(session.directory / ".fedfleet/server") as client:
        *_, worse, better = rows = client.executions("sepsis")[::-1]
        assert client.model("production").number == better.model
    outcomes = [(row.state, row.model, row.release) for row in rows]
    assert outcomes == [("succeeded", 1, 1), ("skipped", None, None), ("rejected", 2, None), ("succeeded", 3, 2)]
    assert [row.metrics["accuracy"] for row in (worse, better)] == pytest.approx([0.57, 0.94], abs=0.03)


@pytest.mark.extended
@pytest.mark.federation
def test_a_model_and_its_descendant_are_erased_as_the_page_says(session):
    def fl(command):
        printed = session.type(f"fl {command}")
        assert session.status == 0, printed
        return printed

    run_file = 'secagg = false\n[task]\nname = "digits"\n[round]\nsites = ["{}"]\nmin_online = 1\n[run]\nrounds = 1\n'
    (session.directory / "first.toml").write_text(run_file.format("site-1"))
    (session.directory / "next.toml").write_text(run_file.format("site-2") + 'initial_model = "copy.safetensors"\n')
    session.start("fl up --num-sites 2", until=SERVING["fl up"])
    for command in ("run start first.toml", "model download 1 copy.safetensors", "run start next.toml"):
        fl(command)
    fl("model promote 1 staging")
    fl("model evaluate 1")
    session.names |= {"oslo": "site-1", "cardio": "default", "erase 2 5": "erase 1 2 --yes"}

    session.follow("docs/how-to/erase-data.md#erase-models-at-the-centre")

    models = json.loads(fl("model list --site site-1 --json"))
    assert [(model["use"], bool(model["erased"])) for model in models] == [("descendant", True), ("trained", True)]
    assert json.loads(fl("model show 2 --json"))["parents"][0]["model"] == 1
    tail = (session.directory / "copy.safetensors").read_bytes()[-256:]
    files = [path for name in ("server", "runs") for path in (session.directory / ".fedfleet" / name).rglob("*")]
    assert files
    assert not [path for path in files if path.is_file() and tail in path.read_bytes()]


def test_an_owner_finds_a_datasets_runs_as_the_page_says(session):
    egress.send_private(egress.make_home(session.directory / ".fedfleet/site"), 1)
    page = "docs/how-to/erase-data.md#a-person-withdraws-consent"
    assert len(list(steps(page))) == 2
    session.follow(page)
