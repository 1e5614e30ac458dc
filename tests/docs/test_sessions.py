"""The documentation's commands work as shown, from an installed package. See ``tests/support/sessions.py``."""

import http.server
import re
import threading

import pytest

from tests.support import pages
from tests.support.sessions import compared, is_for_here, listen_here, steps, write_ward

REPLICAS = "docs/how-to/run-a-centre.md#run-api-replicas-for-high-availability"
REPORT = "docs/how-to/compare-runs.md#read-a-report"
TABLES = "docs/how-to/tabular-data.md"
QUESTIONS = ["docs/how-to/federated-statistics.md#query-the-sites", "docs/how-to/model-registry.md"]
WATCHED = "docs/how-to/monitor-a-centre.md"
ORGANISE = "docs/how-to/compare-runs.md#tag-sort-and-compare-runs"
FORECAST = "docs/how-to/compare-runs.md#forecast-a-run"
QUICKSTART = "docs/quickstart.md"
RETENTION = "docs/how-to/run-a-centre.md#delete-old-runs"


def test_words_are_compared_and_figures_are_not():
    assert compared("round 1: accuracy 0.91, 3 sites\n", "round 1:   accuracy 0.93, 4 sites\n") == {}
    assert compared("round 1: accuracy 0.91, 3 sites\n", "round 1: accuracy 0.61, 3 sites\n") is None
    assert compared("round 1: 3 sites\n", "round 1: 3 nodes\n") is None
    assert compared("connected for 2.4 s\n", "connected for 1 min 08 s\n") == {}
    assert compared("connected for 2.4 s\n", "connected for 2.4 days\n") is None
    assert compared("12ab34cd 12ab34cd\n", "99ff0000 99ff0000\n") == {"12ab34cd": "99ff0000"}
    assert compared("12ab34cd 12ab34cd\n", "99ff0000 99ff0001\n") is None
    assert compared("…\nkey 12ab-34cd of …\n", "a\nb\nkey 99ff-0000 of berlin\n") == {"12ab-34cd": "99ff-0000"}


def test_every_page_with_a_command_is_tested():
    tests = [*(pages.ROOT / "tests/docs").glob("test_sessions*.py"), *(pages.ROOT / "tests/e2e").glob("test_*.py")]
    tests.append(pages.ROOT / "tests/e2e/cluster/test_project.py")
    tests.append(pages.ROOT / "tests/e2e/cluster_sites/tutorial.py")
    named = {page for test in tests for page in re.findall(r"docs/[\w/-]+\.md", test.read_text())}
    assert {page for page in pages.pages() if any(is_for_here(command) for command, _ in steps(page))} - named == set()


def test_the_readmes_program_learns(session):
    (program,) = pages.fences("README.md", "python")
    assert len(program.splitlines()) <= 10
    assert float(session.python(program).split()[-1]) > 0.85


def test_the_readmes_figures_are_the_measured_ones():
    rows = [line.split("|", 2)[2] for line in pages.read("README.md").splitlines() if re.match(r"\| [A-Z]", line)]
    figures = re.findall(r"\d[\d.]*", "".join(rows))
    assert figures
    assert set(figures) <= set(re.findall(r"\d[\d.]*", pages.read("docs/reference/performance.md")))


def test_the_quickstart_simulates_a_run_and_writes_its_report(session):
    (run_file,) = pages.fences(QUICKSTART, "toml")
    (session.directory / "quickstart.toml").write_text(run_file)
    session.follow(QUICKSTART)
    assert (session.directory / "runs/quickstart/report.html").is_file()
    assert (session.directory / "runs/quickstart/rounds/0003/model.safetensors").is_file()


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_tabular_training_analytics_and_the_model_registry_work_as_the_pages_say(session, monkeypatch):
    write_ward(session)
    session.copy("tabular")
    session.follow(TABLES)
    (run,) = (session.directory / ".fedfleet/runs").iterdir()
    session.names |= {"20261126-121541-digits": run.name, " 12 ": " 1 ", " run.toml": " examples/tabular/run.toml"}
    session.names["vote 12"] = "vote 1"
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (session.directory / "mlruns").as_uri())
    session.follow(REPORT, without=["fl run report"])
    gate = next(text for _, name, text in pages.blocks(QUESTIONS[1]) if name == "gate.toml")
    (session.directory / "gate.toml").write_text(gate)
    session.prepare("fl model promote 1 production")
    for page in (*QUESTIONS, ORGANISE, FORECAST):
        session.follow(page)
    session.prepare("fl run tag 1 --remove keep")
    session.follow(RETENTION)  # last, because it deletes the run


@pytest.fixture
def collector():
    """The address of a stub trace collector."""
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(600)
def test_monitoring_sign_in_and_enrolment_work_as_the_pages_say(postgres, collector, session, monkeypatch):
    monkeypatch.setenv("FEDFLEET_STORE_URL", postgres.database())
    session.names |= {"127.0.0.1:4318": collector, "authorities.pem": ".fedfleet/server/control/authorities.pem"}
    session.prepare(f"fl server init --address {session.places['fl.example.org:8443']} --roster-key-here")
    listen_here(session, pages.fences(WATCHED, "toml")[0].replace("/etc/fedfleet", session.names["/etc/fedfleet"]))
    session.follow(WATCHED)
    session.beside[-1].until("the control plane is at")
    # The page shows an idle centre's log, and a list of users without Carol.
    colleague = ["fl server user add carol", "cat carol.login"]
    session.follow("docs/how-to/authentication.md", without=["fl server audit", *colleague])
    session.follow("docs/how-to/authentication.md#log-in")
    assert "carol" in session.prepare("fl server whoami")
    session.prepare("fl server logout")
    session.follow(REPLICAS)

    def approve():
        joining = session.beside[-1]
        session.prepare(re.search(r"fl server site approve berlin --fingerprint [\w-]+", joining.log.read_text())[0])
        joining.process.wait(60)

    status = session.names["fl site status"] = f"fl site status --home {session.names['/var/lib/fedfleet']}"
    session.prepare("fl server site invite berlin --out token.txt", "mkdir data")
    session.names["/srv/data"] = "data"
    session.follow(
        "docs/how-to/run-a-site.md",
        waiting={"fl site join @token.txt --home /var/lib/fedfleet": "--fingerprint"},
        before={
            "fl site dataset add default /srv/data --home /var/lib/fedfleet": approve,
            "fl site status": lambda: session.prepare(f"until {status} | grep 'waits for *nothing'; do sleep 1; done"),
        },
    )
