"""The documentation's commands work as shown, from an installed package. See ``tests/support/sessions.py``."""

import contextlib
import datetime
import http.server
import json
import os
import re
import shutil
import sys
import threading

import pytest

from fl import AnalysisResult
from fl.errors import NotNowError
from fl.link import certificates
from fl.protocol.operations import Initialise
from fl.runfile import RunConfig
from fl.system import ports
from helm.tools import NoHelmError, program
from server.client import Client
from server.registry.registrar import Registrar
from simulations import simulate
from tests.support import approvals, egress, members, pages
from tests.support.artifacts import tabular_artifact
from tests.support.fleet import made
from tests.support.installed import installed
from tests.support.pretrained import pretrained
from tests.support.sessions import READER, Session, compared, is_for_here, steps
from tests.support.waiting import wait_until

CENTRE = ["docs/how-to/enrol-and-revoke-sites.md", "docs/how-to/run-a-centre.md"]
FEDERATION = [
    "docs/tutorials/first-federation.md",
    "docs/tutorials/fault-tolerance.md",
    "docs/tutorials/simulate.md",
    "docs/how-to/use-a-flower-app.md",
    "docs/how-to/secure-aggregation.md",
]
"""In this order: later pages use the runs of earlier ones."""

REPORTS = ["docs/how-to/read-a-report.md", "docs/how-to/read-a-simulation.md"]
ALONE = ["docs/how-to/authentication.md", "docs/how-to/write-a-task.md", "docs/how-to/run-a-site.md"]
POLICY = "docs/how-to/set-a-policy.md"
RARE = "docs/how-to/metrics-and-learning-rates.md"
TABLES = "docs/how-to/tabular-data.md"
QUESTIONS = ["docs/how-to/federated-statistics.md", "docs/how-to/model-registry.md"]
WATCHED = ["docs/how-to/notifications.md", "docs/how-to/monitor-with-prometheus.md"]
BUNDLES = ["docs/how-to/air-gap-bundle.md", "docs/tutorials/roll-out-a-fleet.md"]
CHARTS = ["docs/how-to/install-a-site-on-kubernetes.md", "docs/how-to/install-the-centre-on-kubernetes.md"]
TEXT = "docs/tutorials/fine-tune-a-language-model.md"
CHAT = "docs/how-to/fine-tune-a-chat-model.md"
SIMULATED_APP = "docs/how-to/simulate-a-flower-app.md"
BASELINES = "docs/how-to/compare-with-baselines.md"
PREDICT = "docs/how-to/predict.md"
PERSONALISE = "docs/how-to/personalise-models.md"
ORGANISE = "docs/how-to/organise-runs.md"
FORECAST = "docs/how-to/forecast-a-run.md"
QUICKSTART = "docs/quickstart.md"
EGRESS = "docs/how-to/review-what-left-a-site.md"
APPROVALS = "docs/how-to/approve-studies.md"
RELEASE = "docs/how-to/release-a-model.md"
SITE_SERVING = "docs/how-to/serve-at-a-site.md"
PIPELINES = "docs/how-to/automate-retraining.md"
LIFECYCLE = "docs/tutorials/model-lifecycle.md"
STUDY = "docs/tutorials/multi-site-study.md"
OWN_ANALYSIS = "docs/how-to/write-an-analysis.md"
OWN_MODEL = "docs/tutorials/bring-your-own-model.md"
RETENTION = "docs/how-to/retention.md"
RECOVERY = "docs/how-to/back-up-and-restore.md"
MODEL_SERVER = "docs/how-to/serve-a-model.md"

PATIENTS = """\
Sepsis, ward 7;;;;;;
patient_id;age;crp;ward;admitted;ventilated;sepsis
1;39;8,2;surgery;2024-03-01;no;no
2;73;166,7;medicine;2024-04-30;yes;yes
2;73;40,5;medicine;2024-04-02;no;no
3;51;12,9;surgery;2024-03-17;no;no
4;60;99,1;surgery;2024-03-20;yes;yes
5;44;20,3;neurology;2024-04-11;no;no
"""


@pytest.fixture
def session(request, tmp_path, tmp_path_factory, monkeypatch):
    """A working directory with free ports for the documented centre. Federations use the installed package."""
    gateway, control, api = (f"127.0.0.1:{ports.free_port()}" for _ in range(3))
    where = getattr(request, "param", "package" if request.node.get_closest_marker("federation") else "clone")
    programs = installed(tmp_path_factory.getbasetemp()) if where == "package" else None
    opened = Session(tmp_path, monkeypatch, {"fl.example.org:8443": gateway}, programs)
    opened.names |= {"fl.example.org:8444": control, "127.0.0.1:8444": control, "0.0.0.0:8445": api}
    yield opened
    opened.end()


also_installed = pytest.mark.parametrize("session", ["clone", "package"], indirect=True)
only_installed = pytest.mark.parametrize("session", ["package"], indirect=True)


@pytest.fixture
def helm(session, monkeypatch):
    try:
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{program().parent}")
    except NoHelmError as err:
        pytest.skip(str(err))


def listen_here(session, more=""):
    """Configure the centre to listen on the session's ports."""
    gateway, control = (session.names[f"fl.example.org:{port}"] for port in (8443, 8444))
    file = session.directory / ".fedfleet/server/server.toml"
    tables = f'[gateway]\nlisten = ["{gateway}"]\n[control]\nlisten = "{control}"\n'
    file.write_text(file.read_text().partition("[gateway]")[0] + tables + more)


def test_words_are_compared_and_figures_are_not():
    assert compared("round 1: accuracy 0.91, 3 sites\n", "round 1:   accuracy 0.93, 4 sites\n") == {}
    assert compared("round 1: accuracy 0.91, 3 sites\n", "round 1: accuracy 0.61, 3 sites\n") is None
    assert compared("round 1: 3 sites\n", "round 1: 3 nodes\n") is None
    assert compared("12ab34cd 12ab34cd\n", "99ff0000 99ff0000\n") == {"12ab34cd": "99ff0000"}
    assert compared("12ab34cd 12ab34cd\n", "99ff0000 99ff0001\n") is None
    assert compared("…\nkey 12ab-34cd of …\n", "a\nb\nkey 99ff-0000 of berlin\n") == {"12ab-34cd": "99ff-0000"}


def test_every_page_with_a_command_is_tested():
    typed = {*CENTRE, *FEDERATION, *REPORTS, *ALONE, *QUESTIONS, *WATCHED, *BUNDLES, RARE, TABLES, TEXT, QUICKSTART}
    typed |= {CHAT, ORGANISE, FORECAST, RECOVERY, EGRESS, PREDICT}
    typed |= {PERSONALISE, POLICY, APPROVALS, MODEL_SERVER}
    typed |= {RETENTION, RELEASE, SIMULATED_APP, SITE_SERVING}
    typed |= {LIFECYCLE, PIPELINES, BASELINES, STUDY, OWN_ANALYSIS, OWN_MODEL}
    typed |= {"docs/how-to/use-kubeflow-pipelines.md"}  # in tests/e2e/test_kubeflow.py
    typed |= {"docs/how-to/upgrade.md"}  # in tests/e2e/test_upgrade.py
    assert {page for page in pages.pages() if any(is_for_here(command) for command, _ in steps(page))} == typed


def test_the_quickstart_simulates_a_run_and_writes_its_report(session):
    (run_file,) = pages.fences(QUICKSTART, "toml")
    (session.directory / "quickstart.toml").write_text(run_file)
    session.follow(QUICKSTART)
    assert (session.directory / "runs/quickstart/report.html").is_file()
    assert (session.directory / "runs/quickstart/rounds/0003/model.safetensors").is_file()


@only_installed
def test_models_are_personalised_and_exported_as_the_page_says(session):
    shutil.copytree(pages.ROOT / "examples/personalised", session.directory / "examples/personalised")
    session.follow(PERSONALISE)
    assert (session.directory / "site-1.onnx").is_file()


@pytest.mark.timeout(600)
@only_installed
def test_baselines_are_compared_as_the_page_says(session):
    shutil.copytree(pages.ROOT / "examples/baselines", session.directory / "examples/baselines")
    session.follow(BASELINES)
    (program,) = pages.fences(BASELINES, "python")
    assert session.python(program).startswith("0.89")


def test_a_model_is_exported_and_predicts_as_the_page_says(session):
    shutil.copytree(pages.ROOT / "examples/patients", session.directory / "examples/patients")
    (session.directory / "visits.csv").write_text(pages.fences(PREDICT, "csv")[0])
    session.follow(PREDICT)
    names = {}
    exec(pages.fences(PREDICT, "python")[0], names)
    assert (names["scores"]["label"].tolist(), names["label"]) == (["nein", "ja"], "ja")
    assert (session.directory / "scores.csv").read_text().startswith("patient_id,label,")


@pytest.mark.skipif(not (shutil.which("curl") and shutil.which("openssl")), reason="needs curl and openssl")
def test_a_model_is_served_as_the_page_says(session, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    tabular_artifact(session.directory / "sepsis.onnx")
    for name, content in zip(("ca.pem", "server.pem", "server.key"), certificates.for_loopback("test"), strict=True):
        (session.directory / name).write_bytes(content)
    (session.directory / "request.json").write_text(*pages.fences(MODEL_SERVER, "json"))
    plain, secure = ports.free_port(), ports.free_port()
    session.names |= {"port 8080": f"port {plain}", ":8080": f":{plain}"}
    session.names |= {"port 8443": f"port {secure}", "localhost:8443": f"localhost:{secure}"}
    session.follow(MODEL_SERVER)
    (program,) = pages.fences(MODEL_SERVER, "python")
    assert session.python(program.replace(":8080", f":{plain}")).startswith("[1 0]")


def test_the_egress_log_is_reviewed_as_the_page_says(session):
    home = egress.make_home(session.directory / ".fedfleet/site")
    egress.send_private(home, 2)
    egress.refuse(home, run="heart-2")
    session.follow(EGRESS)
    assert len((session.directory / "egress.jsonl").read_text().splitlines()) == 4


@also_installed
def test_people_sign_in_as_the_page_says(session):
    session.type("fl server init --address fl.example.org:8443 --roster-key-here")
    session.follow("docs/how-to/authentication.md", without=["fl run list"])


@also_installed
def test_a_task_is_written_and_checked_as_the_page_says(session):
    page = "docs/how-to/write-a-task.md"
    _, task, data, *_ = pages.fences(page, "python")
    (session.directory / "wards.py").write_text(task)
    (session.directory / "run.toml").write_text(pages.fences(page, "toml")[0])
    assert "name one with --data" in session.type("fl task train run.toml")
    exec(data, {})
    session.follow(page)


def test_a_study_is_reviewed_and_signed_as_the_page_says(session):
    home = approvals.a_home(session.directory / ".fedfleet/site", pages.fences(APPROVALS, "toml")[0])
    shutil.copytree(pages.ROOT / "examples/own_task", session.directory, dirs_exist_ok=True)
    bundle = approvals.task_bundle({"flowers.py": (session.directory / "flowers.py").read_bytes()})
    first = Initialise().request(round=0, attempt=1, seed=1)
    with pytest.raises(NotNowError):
        approvals.ask(
            home, approvals.a_request(first, {"name": "flowers:Flowers"}, tables={"secagg": {}}, bundle=bundle)
        )
    session.follow(APPROVALS)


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


def write_ward(session):
    (session.directory / "run.toml").write_text(pages.fences(TABLES, "toml")[0])
    (session.directory / "ward-7").mkdir()
    (session.directory / "ward-7" / "patients.csv").write_text(PATIENTS)
    session.names["/data/ward-7"] = "ward-7"


def test_a_table_is_checked_as_the_page_says(session):
    write_ward(session)
    session.follow(TABLES, without=["fl up", "fl run"])


@only_installed
def test_flower_apps_are_simulated_as_the_page_says(session):
    session.copy("flower_app")
    session.copy("legacy_app")
    session.follow(SIMULATED_APP)
    assert (session.directory / "final_model.pt").is_file()


@only_installed
def test_a_rare_class_is_found_as_the_page_says(session):
    session.copy("rare_class")
    session.follow(RARE)


@also_installed
def test_a_policy_allows_what_the_page_says(session):
    _, policy, _, _, unversioned = pages.fences(POLICY, "toml")
    home = session.directory / ".fedfleet/site"
    home.mkdir(parents=True)
    (home / "site.toml").write_text(pages.fences("docs/how-to/run-a-site.md", "toml")[0])
    (home / "policy.toml").write_text(session.prepare("fl site policy template"))
    session.copy("patients")
    session.names["/srv/data"], session.places["/srv/data"] = "examples/patients", f"{READER}/examples/patients"
    before = {
        "fl site policy check --at 2026-01-05T12:00:00": lambda: (home / "policy.toml").write_text(policy),
        "fl site policy upgrade": lambda: (home / "policy.toml").write_text(unversioned),
    }
    session.follow(POLICY, before=before)


@also_installed
def test_reports_are_written_as_the_pages_say(session):
    for directory, seed in {"digits": 1, "sweep/one": 1, "sweep/two": 2}.items():
        tables = {"task": {"name": "digits", "network": "mlp"}, "run": {"name": "digits", "rounds": 1, "seed": seed}}
        simulate(RunConfig.from_dict(tables), session.directory / "runs" / directory, sites=3)
    for page in REPORTS:
        session.follow(page, without=["fl run export"])


@pytest.mark.federation
@pytest.mark.timeout(600)
def test_a_centre_does_what_its_pages_say(session):
    """A site joins, a run is submitted, and the site is revoked. As on the page, the site is never started."""
    enrol, run = CENTRE

    def start():
        listen_here(session)
        session.start("fl server up", until="sites reach it")

    def work():
        (session.directory / "run.toml").write_text('[task]\nname = "digits"\n[run]\nname = "digits"\n')
        session.follow(run, without=["fl server up", "fl server api"])

    session.follow(
        enrol,
        before={"fl site add berlin --out berlin.token": start, "fl site list": work},
        without=["fl site join @berlin.token --home /var/lib/fedfleet"],  # needs an expired certificate
        waiting={"fl site join @berlin.token --policy strict": "waiting for an operator's approval"},
    )


def test_a_centre_is_restored_and_confirmed_as_the_page_says(session):
    home = members.copy_home(session.directory / ".fedfleet/server")
    with contextlib.closing(Registrar(home)) as centre:
        for site in ("berlin", "lyon", "oslo"):
            members.join(centre, site)
    for user in ("ada", "eve"):
        session.prepare(f"fl user add {user}")
    session.prepare("fl server backup trial.backup")
    pending = json.loads(session.type("fl server restore trial.backup --home trial --suspend --json"))
    (session.names["3f9c2a71b0de"],) = pending["users"]["ada"]
    session.follow(RECOVERY, before={"fl server restore centre.backup --suspend": lambda: shutil.rmtree(home.path)})
    states = {site["site"]: site["state"] for site in json.loads(session.type("fl site list --json"))}
    assert states == {"berlin": "active", "lyon": "revoked", "oslo": "quarantined"}


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_federation_on_this_computer_does_what_the_tutorials_say(session):
    """A run, one that is killed and resumed, simulations, a Flower app, and secure aggregation."""
    session.copy("digits", "flower_app", "secagg_app")
    (session.directory / "clinics.toml").write_text(pages.fences("docs/tutorials/simulate.md", "toml")[0])
    (session.directory / "hidden.toml").write_text(pages.fences("docs/how-to/secure-aggregation.md", "toml")[0])
    for page in FEDERATION:
        session.follow(page)
    shown = "20261218-184034"
    session.python(pages.fences(FEDERATION[0], "python")[0].replace(shown, session.names[shown]))


@only_installed
def test_strategies_compare_as_the_page_says(session):
    page = "docs/how-to/choose-a-strategy.md"
    session.copy("digits")
    (code,) = pages.fences(page, "python")
    shown = next(text for text in pages.fences(page, "") if text.startswith("fedavg "))
    (session.directory / "compare.py").write_text(code)
    printed = session.type("python compare.py 2>/dev/null")
    assert [line.split()[0] for line in printed.splitlines()] == [line.split()[0] for line in shown.splitlines()]
    for then, now in zip(shown.splitlines(), printed.splitlines(), strict=True):
        assert float(now.split()[1]) == pytest.approx(float(then.split()[1]), abs=0.05)


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_tabular_training_analytics_and_the_model_registry_work_as_the_pages_say(session, monkeypatch):
    write_ward(session)
    session.copy("tabular")
    session.follow(TABLES)
    (run,) = (session.directory / ".fedfleet/runs").iterdir()
    session.names |= {"20261126-121541-digits": run.name, " 12 ": " 1 ", " run.toml": " examples/tabular/run.toml"}
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (session.directory / "mlruns").as_uri())
    session.follow(REPORTS[0], without=["fl report"])
    gate = next(text for _, name, text in pages.blocks(QUESTIONS[1]) if name == "gate.toml")
    (session.directory / "gate.toml").write_text(gate)
    session.prepare("fl model promote 1 production")
    for page in (*QUESTIONS, ORGANISE, FORECAST):
        session.follow(page)
    session.prepare("fl run tag 1 --remove keep")
    session.follow(RETENTION)  # last, because it deletes the run


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_pipelines_are_applied_and_triggered_as_the_page_says(session):
    session.prepare("fl example copy pipelines")
    session.start("fl up --sites 2", until="ready at")
    session.follow(PIPELINES)
    (program,) = pages.fences(PIPELINES, "python")
    assert "passed the gate" in session.prepare("fl pipeline trigger monitor --wait --idempotency-key labels-of-week-1")
    assert session.python(program).strip().isdigit()


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_model_is_released_and_rolled_back_as_the_page_says(session):
    public_key = re.search(r"[0-9a-f]{64}", session.prepare("fl model key release.key"))[0]
    session.start(f"fl up --sites 2 --serve-key {public_key}", until="ready at")
    for seed in (1, 2):
        (session.directory / "run.toml").write_text(f'[run]\nrounds = 1\nseed = {seed}\n[task]\nname = "digits"\n')
        session.prepare("fl run start run.toml")
    (session.directory / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.0\n")
    session.prepare("fl model promote 1 production")
    assert "active at 2 of 2 sites" in session.prepare("fl model release production --key release.key")

    def served():
        with Client.of_home(session.directory / ".fedfleet/server") as client:
            return {site.site: site.active for site in client.serving("production").sites}

    def has_reached_both_sites():
        assert list(served().values()) == [2, 2]

    session.prepare(f"fl site label {min(served())} region=north --home .fedfleet/server")
    session.names |= {" 12 ": " 2 ", "--shadow 1h": "--shadow 1s --detach"}
    session.follow(RELEASE, before={"fl model rollback production": has_reached_both_sites})
    wait_until(lambda: list(served().values()) == [1, 1])


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_forecaster_goes_from_ten_lines_to_a_served_prediction_as_the_tutorial_says(session, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    simulation, module, submission, request = pages.fences(OWN_MODEL, "python")
    assert len(simulation.splitlines()) <= 10
    for name, shown in (("forecast.py", module), ("run.toml", *pages.fences(OWN_MODEL, "toml"))):
        assert (pages.ROOT / "examples/sensors" / name).read_text().endswith(shown)
        (session.directory / name).write_text(shown)

    def train():
        assert float(session.python(submission).split()[-1]) < 0.1
        session.end()

    port = session.names["8080"] = str(ports.free_port())
    session.follow(OWN_MODEL, before={"fl model serve forecast.onnx --port 8080": train})
    assert float(session.python(simulation).split()[-1]) < 0.1
    (journal,) = (session.directory / ".fedfleet/runs").iterdir()
    assert "sum_landed" in (journal / "events.jsonl").read_text()
    forecast, actual = map(json.loads, session.python(request.replace("8080", port)).splitlines())
    assert forecast == pytest.approx(actual, abs=0.5)


def test_the_pages_on_analyses_show_the_examples_files():
    example = pages.ROOT / "examples/study"
    assert pages.fences(STUDY, "toml") == [(example / "study.toml").read_text()]
    for language, name in (("python", "correlation.py"), ("toml", "correlation.toml")):
        (shown,) = pages.fences(OWN_ANALYSIS, language)
        assert (example / name).read_text().endswith(shown)


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_the_study_tutorial_ends_with_the_odds_ratios_of_the_pooled_data(session):
    import pandas as pd
    import statsmodels.formula.api as smf

    session.copy("study")
    session.follow(STUDY)
    patients = pd.read_csv("examples/study/patients.csv").dropna().query("age >= 50")
    formula = "y ~ age + bmi + smoker + C(approach, levels=['open', 'laparoscopic', 'robotic']) + hospital"
    pooled = smf.logit(formula, patients.assign(y=(patients["complication"] == "yes") * 1)).fit(disp=0)
    found = pd.read_csv("paper/report-complications-coefficients.csv", index_col="term")
    for term, name in (("age", "age"), ("bmi", "bmi"), ("smoker", "smoker[T.yes]")):
        assert found.loc[term, "coefficient"] == pytest.approx(pooled.params[name], abs=1e-6 * pooled.bse[name])
        assert found.loc[term, "std_error"] == pytest.approx(pooled.bse[name], rel=1e-6)
    for name in re.findall(r"^\| `(report[^`]+)`", (pages.ROOT / STUDY).read_text(), re.MULTILINE):
        assert (session.directory / "paper" / name).stat().st_size


def test_the_custom_analysis_gives_the_correlations_of_the_pooled_data(session, monkeypatch):
    import pandas as pd

    monkeypatch.setattr(sys, "path", sys.path.copy())
    shutil.copytree(pages.ROOT / "examples/study", session.directory / "examples/study")
    session.follow(OWN_ANALYSIS)
    (result,) = session.directory.rglob("measured.json")
    expected = pd.read_csv("examples/study/patients.csv")[["age", "months", "bmi"]].dropna().corr()["bmi"]
    assert AnalysisResult.load(result.parent).to_frame()["r"].tolist() == pytest.approx(expected.tolist()[:2], rel=1e-9)


def test_the_lifecycle_tutorial_shows_the_examples_pipeline():
    assert pages.fences(LIFECYCLE, "toml") == [(pages.ROOT / "examples/lifecycle/pipelines/sepsis.toml").read_text()]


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


@pytest.fixture
def collector():
    """The address of a stub trace collector."""
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.federation
@pytest.mark.timeout(600)
def test_monitoring_sign_in_and_enrolment_work_as_the_pages_say(postgres, collector, session, monkeypatch):
    monkeypatch.setenv("FEDFLEET_STORE_URL", postgres.database())
    session.names |= {"127.0.0.1:4318": collector, "authorities.pem": ".fedfleet/server/control/authorities.pem"}
    session.prepare(f"fl server init --address {session.places['fl.example.org:8443']} --roster-key-here")
    listen_here(session, pages.fences(WATCHED[1], "toml")[0].replace("/etc/fedfleet", session.names["/etc/fedfleet"]))
    for page in WATCHED:
        session.follow(page)
    session.beside[-1].until("the control plane is at")
    session.follow("docs/how-to/authentication.md", without=["fl audit list"])  # the page shows an idle centre's log
    session.follow(CENTRE[1], without=["fl server up", "fl site", "fl run", "fl server backup", "fl server restore"])

    def approve():
        joining = session.beside[-1]
        session.prepare(re.search(r"fl site approve berlin --fingerprint [\w-]+", joining.log.read_text())[0])
        joining.process.wait(60)

    status = session.names["fl site status"] = f"fl site status --home {session.names['/var/lib/fedfleet']}"
    session.prepare("fl site add berlin --out token.txt", "mkdir data")
    session.names["/srv/data"] = "data"
    session.follow(
        "docs/how-to/run-a-site.md",
        waiting={"fl site join @token.txt --policy strict --home /var/lib/fedfleet": "--fingerprint"},
        before={
            "fl site dataset add default /srv/data --home /var/lib/fedfleet": approve,
            "fl site status": lambda: session.prepare(f"until {status} | grep 'waits for *nothing'; do sleep 1; done"),
        },
    )


@only_installed
def test_a_bundle_is_built_as_the_pages_say(session, helm):
    """The chart and the signature are real; the downloads for hosts are placeholder files."""
    files = made.bundle_source(session.directory / "files").parent
    for name in ("fl-site-torch.tar", "k3s-airgap-images-amd64.tar.zst"):
        shutil.copy(files / "fl-site.tar", files / name)
    (session.directory / "bundle.yaml").write_text(pages.fences(BUNDLES[0], "yaml")[0])
    session.prepare("ssh-keygen -q -t ed25519 -N '' -f .ssh/fleet", "echo fleet $(< .ssh/fleet.pub) > allowed_signers")
    for page in BUNDLES:
        session.follow(page)


@pytest.mark.parametrize("page", CHARTS)
@only_installed
def test_helm_renders_the_documented_install_command(session, helm, page):
    line = " && ".join(command for command, _ in steps(page) if command.startswith(("chart=", "helm upgrade")))
    for shown, here in {"upgrade --install": "template", "64-hexadecimal-digits": "ab" * 32, "…": "ab" * 32}.items():
        line = line.replace(shown, here)
    assert "kind: Deployment" in session.prepare(line)


@pytest.mark.federation
@pytest.mark.timeout(1200)
@pytest.mark.download
def test_a_language_model_is_fine_tuned_as_the_tutorial_says(session):
    pretrained("sentence-transformers/all-MiniLM-L6-v2")
    session.copy("text")
    session.follow(TEXT)
    assert session.python(pages.fences(TEXT, "python")[0]) == "asyncio\n"
    assert (session.directory / "adapter/adapter_model.safetensors").is_file()
    session.prepare("fl sim check examples/text/scenario.toml")


@pytest.mark.timeout(900)
@only_installed
@pytest.mark.download
def test_a_chat_model_is_fine_tuned_as_the_page_says(session):
    pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    session.copy("text")
    session.follow(CHAT, without=["fl sim run"])
    (command,) = [command for command, _ in steps(CHAT) if command.startswith("fl sim run")]
    shortened = session.prepare(f"{command} --set run.rounds=1 --set training.max_batches=1 --json")
    assert '"completed"' in shortened
