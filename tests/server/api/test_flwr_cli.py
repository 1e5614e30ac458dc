"""The real ``flwr`` executable against an in-process control plane that serves HTTPS."""

import json
import random
import ssl
import threading
import time

import httpx
import pytest
import uvicorn
from sqlalchemy import select

from server import web
from server.client import Client
from server.store import audit
from server.store.tables import Run
from tests.support import browser as chromium
from tests.support import control_planes
from tests.support.flwr_cli import Flwr
from tests.support.uploads import needs_confinement

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def centre(tmp_path_factory, store_backend):
    """A control plane without a scheduler; ``lines`` holds the log of every run, with one timestamp per line."""
    folder, lines = tmp_path_factory.mktemp("flwr"), []

    def read_log(name, flower_run, after=0.0):
        new = lines[int(after) :]
        return "".join(new), after + len(new), False

    control_plane = control_planes.create(folder, log=read_log, access={"sign_ins_per_minute": 1000})
    control_planes.fill(control_plane.store, folder)
    web.install(control_plane.app)
    tls = folder / "tls"
    control_plane.actions.registrar.ca.refresh_gateway(tls, ["127.0.0.1"], days=1)
    files = {"ssl_certfile": tls / "server.crt", "ssl_keyfile": tls / "server.key"}
    options = {"log_config": None, "ws": "none", "timeout_graceful_shutdown": 1}
    server = uvicorn.Server(uvicorn.Config(control_plane.app, host="127.0.0.1", port=0, **options, **files))
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    while not server.started:
        assert thread.is_alive()
        time.sleep(0.01)
    control_plane.address = f"127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    control_plane.ca, control_plane.lines = tls / "authorities.pem", lines
    yield control_plane
    server.should_exit = True
    thread.join(10)
    control_plane.store.close()


def log_in(centre, name, decision="approve"):
    """Create an operator of the project ``default``, and return their computer and the output of ``flwr login``."""
    centre.users.add_user(control_planes.OPERATOR, name, "operator", ["default"])
    flwr = Flwr(centre.folder / name, centre.address, centre.ca)
    with httpx.Client(verify=ssl.create_default_context(cafile=centre.ca), trust_env=False) as browser:
        token = centre.users.add_token(control_planes.OPERATOR, name).secret
        browser.post(f"https://{centre.address}/sign-in", data={"token": token})
        return flwr, flwr.login(browser, decision)


@pytest.fixture(scope="module")
def flwr(centre):
    flwr, output = log_in(centre, "ada")
    assert "Login successful" in output
    centre.users.set_permission(control_planes.OPERATOR, "ada", "submit-code", is_granted=True)
    return flwr


def change_run(centre, number, **changes):
    with centre.store.write() as session:
        for key, value in changes.items():
            setattr(session.get_one(Run, number), key, value)


@needs_confinement
def test_a_large_app_is_queued_listed_and_stopped_as_the_user(centre, flwr):
    (flwr.app / "weights.py").write_text(f"# {random.Random(0).randbytes(3_000_000).hex()}")  # over 2 MiB when zipped
    config = "rounds=3 greeting='good day' fedfleet.priority=7 fedfleet.purpose='a pilot study'"
    started = flwr.json("run", ".", "--federation", "@fedfleet/default", "--run-config", config)
    assert started["success"], started
    run_id = started["run-id"]
    with centre.store.read() as session:
        run = session.get_one(Run, int(run_id))
    assert (run.state, run.project, run.priority, run.purpose) == ("queued", "default", 7, "a pilot study")
    assert json.loads(run.config) == {"rounds": 3, "greeting": "good day"}
    assert run.app_digest.startswith(started["fab-hash"])
    assert run.name in started["note"]

    listed = {it["run-id"]: it for it in flwr.json("list")["runs"]}
    assert set(listed) == {"1", run_id}  # run 2 belongs to another project
    facts = [listed[run_id][key] for key in ("status", "federation-id", "fab-id", "fab-version")]
    assert facts == ["pending", "@fedfleet/default", "ada/greeter", "1.2.3"]

    assert "successfully stopped" in flwr.run("stop", run_id)
    assert "finished:stopped" in flwr.run("list", "--run-id", run_id)
    with centre.store.read() as session:
        entries = [(row.action, row.who) for row in audit.rows(session) if row.subject == run.name]
    assert entries == [("run.start", "ada"), ("run.stop", "ada")]

    assert f"https://{centre.address}/runs/{run.name}/files.zip" in flwr.run("pull", run_id)
    (files := centre.actions.home.runs / run.name / "files").mkdir(exist_ok=True)
    (files / "a%20b").write_bytes(b"output")  # needs a real server: Starlette's test client decodes a path twice
    with Client(f"https://{centre.address}", control_planes.LOCAL_TOKEN, ca=centre.ca) as client:
        assert b"".join(client.download_run_file(run.name, "a%20b")) == b"output"


def test_the_log_is_shown_once_or_streamed_across_a_restart_until_the_run_ends(centre, flwr):
    centre.lines += ["round 1\n", "round 2\n"]
    assert "round 1\nround 2\nfedfleet: run 1 is running\n" in flwr.run("log", "1", "--show")
    with flwr.start("log", "1") as process:
        try:
            assert "round 2\n" in iter(process.stdout.readline, "")
            change_run(centre, 1, state="interrupted", flower_run=None)
            assert "fedfleet: run 1 is interrupted\n" in iter(process.stdout.readline, "")
            centre.lines.append("round 3\n")
            change_run(centre, 1, state="failed", reason="out of memory", flower_run="78")
            assert process.stdout.read() == "round 3\nfedfleet: run 1 is failed: out of memory\n"
            assert process.wait() == 0
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["run", "@flwrlabs/quickstart-numpy"], "the centre does not download apps"),
        (["run", ".", "--federation-config", "num-supernodes=3"], "simulate the app with fl sim run"),
        (["log", "2"], "no run 2 (hint: flwr list)"),
        (["supernode", "list"], "does not support Flower's list-nodes"),
    ],
)
def test_the_command_prints_the_reason_for_a_refusal(centre, flwr, arguments, message):
    with centre.store.read() as session:
        before = session.scalars(select(Run.number)).all()
    assert message in flwr.run(*arguments, status=1)
    with centre.store.read() as session:
        assert session.scalars(select(Run.number)).all() == before


def test_after_a_denied_login_the_command_asks_for_a_login(centre):
    flwr, output = log_in(centre, "bob", "deny")
    assert "the login was denied in the dashboard" in output
    (flwr.app / "weights.py").write_text(f"# {random.Random(0).randbytes(3_000_000).hex()}")
    assert "Please run `flwr login`" in flwr.run("run", status=1)


@pytest.mark.extended
@pytest.mark.browser
@pytest.mark.skipif(not chromium.CHROMIUM, reason=chromium.MISSING)
def test_a_user_signs_in_approves_and_revokes_a_login_in_a_browser(centre):
    centre.users.add_user(control_planes.OPERATOR, "eve", "operator", ["default"])
    flwr = Flwr(centre.folder / "eve", centre.address, centre.ca)
    with chromium.launched() as browser, flwr.start("login") as process:
        try:
            url = next(line.strip() for line in process.stdout if line.startswith("https://"))
            page = browser.new_context(ignore_https_errors=True, viewport={"width": 390, "height": 800}).new_page()
            page.goto(url)
            page.get_by_label("Access token").fill(centre.users.add_token(control_planes.OPERATOR, "eve").secret)
            page.get_by_role("button", name="Sign in").click()
            page.get_by_text(url.rpartition("=")[2]).wait_for()
            assert chromium.serious(page) == []
            page.get_by_role("button", name="Approve").click()
            assert "Login successful" in process.stdout.read()
        finally:
            process.kill()
        page.goto(f"https://{centre.address}/flwr")
        assert chromium.serious(page) == []
        page.get_by_role("button", name="Revoke").click()
        page.get_by_text("The login is revoked.").wait_for()
    assert "Please run `flwr login`" in flwr.run("list", status=1)
