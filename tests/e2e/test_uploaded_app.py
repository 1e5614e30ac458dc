"""A project member uploads a Flower app with secure aggregation, whose confined ServerApp is killed and resumes."""

import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
from pathlib import Path

import httpx
import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import load

from fl.journal.app_run import FILES
from fl.journal.event_log import load_state
from tests.support import ending_app
from tests.support.flwr_cli import Flwr
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.uploads import needs_confinement
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, needs_confinement, pytest.mark.extended]

EXAMPLE = Path(__file__).parents[2] / "examples" / "secagg_app"
ADDITION = """
import os, shutil, time
for path in {secrets!r}:
    try:
        open(path, "rb")
    except PermissionError:
        continue
    raise RuntimeError(f"the ServerApp can read {{path}}")

os.mkdir("checkpoints")
aggregate = FedAvg.aggregate_train
def aggregate_and_save(self, number, replies):
    arrays, metrics = aggregate(self, number, replies)
    np.save("last.npy", arrays.to_numpy_ndarrays())
    shutil.copy("last.npy", f"checkpoints/{{number}}.npy")
    with open("rounds.txt", "a") as file:
        print(number, file=file)
    if number == 2:
        (gate := Path(f"gate-{{os.getpid()}}")).touch()
        while gate.exists():
            time.sleep(0.05)
    if number == 3:
        from matplotlib import pyplot
        pyplot.plot([np.load(f"checkpoints/{{each}}.npy") for each in (1, 2, 3)])
        pyplot.savefig("line.png")
    return arrays, metrics
FedAvg.aggregate_train = aggregate_and_save
"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    made = RealCentre(tmp_path_factory.mktemp("centre"), sites=3)
    try:
        with made.client() as client:
            client.add_user("bob", "operator", ["xray"])
            client.set_permission("bob", "submit-code", is_granted=True)
            (made.folder / "token").touch(0o600)
            (made.folder / "token").write_text(client.add_token("bob", "laptop", 1).secret)
        made.wait(lambda: len(online_nodes(made.home)) == 3, "the sites")
        yield made
    finally:
        made.end()


def remote_access(centre):
    control = json.loads((centre.home.path / "control.json").read_text())
    ca, token = str(centre.home.path / control["ca"]), str(centre.folder / "token")
    return {"FEDFLEET_SERVER": control["url"], "FEDFLEET_TOKEN_FILE": token, "FEDFLEET_CA_FILE": ca}


def start(centre, app, config, *, is_uploaded=True):
    argv = [sys.executable, "-P", "-m", "fl.cli", "run", "start", app.name, "-c", config, "--json"]
    argv += [] if is_uploaded else ["--home", str(centre.home.path)]
    env = {**os.environ, **(remote_access(centre) if is_uploaded else {})}
    done = subprocess.run(argv, cwd=app.parent, env=env, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return done, json.JSONDecoder().raw_decode(done.stdout)[0]["run"]


def test_an_uploaded_app_runs_confined_and_resumes_after_its_process_is_killed(centre, tmp_path):
    home, access = centre.home, remote_access(centre)
    url, ca = access["FEDFLEET_SERVER"], access["FEDFLEET_CA_FILE"]
    flwr = Flwr(tmp_path / "laptop", url.removeprefix("https://"), ca)
    with httpx.Client(base_url=url, verify=ssl.create_default_context(cafile=ca), trust_env=False, timeout=120) as web:
        web.post("/sign-in", data={"token": (centre.folder / "token").read_text()})
        flwr.login(web)
    keys = [path for folder in (home.ca, home.secagg) for path in folder.rglob("*") if path.is_file()]
    assert keys
    app = shutil.copytree(EXAMPLE, tmp_path / "app")
    with (app / "secagg_app" / "server.py").open("a") as file:
        file.write(ADDITION.format(secrets=[*map(str, (*keys, home.store, home.path / "control.json"))]))
    assert "Successfully started" in flwr.run("run", str(app), "-c", "receipts='receipts'")
    with centre.client() as client:
        name = max(client.runs(), key=lambda row: row.number).name
    files = home.runs / name / FILES

    def next_gate(last=None):
        def find():
            assert not (ended := load_state(files.parent).ended), ended.reason
            return next((path for path in files.glob("gate-*") if path != last), None)

        return centre.wait(find, "the second round")

    gate = first_gate = next_gate()
    os.kill(int(gate.name.removeprefix("gate-")), signal.SIGKILL)
    gate = second_gate = next_gate(gate)
    centre.kill()
    centre.start()
    gate = next_gate(gate)
    centre.wait(lambda: len(online_nodes(home)) == 3, "the sites")
    gate.unlink()
    with centre.client() as client:
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")
    state = load_state(files.parent)
    assert not state.ended.reason
    assert (state.status, state.committed_rounds, bool(state.final_model)) == ("completed", 3, True)

    out = tmp_path / "out"
    argv = [sys.executable, "-P", "-m", "fl.cli", "run", "download", name, "--out", out]
    subprocess.run(argv, env=os.environ | remote_access(centre), check=True)
    found = {str(path.relative_to(out)): path.read_bytes() for path in out.rglob("*") if path.is_file()}
    assert found.pop(f"files.kept/1/{first_gate.name}") == found.pop(f"files.kept/2/{second_gate.name}") == b""
    by_round = [path for n in (1, 2, 3) for path in (f"checkpoints/{n}.npy", f"receipts/round-{n}.json")]
    assert found == {path: (files / path).read_bytes() for path in ("last.npy", "line.png", "rounds.txt", *by_round)}
    assert found["rounds.txt"] == b"1\n2\n3\n"
    with Image.open(out / "line.png") as plot:
        plot.verify()
    with centre.client() as client:
        assert client.run(name).row.project == "xray"
        slope, offset = np.load(out / "checkpoints" / "3.npy")
        assert f"the line has slope {slope:.2f} and offset {offset:.2f}" in client.log(name).text


@pytest.mark.parametrize("is_uploaded", [False, True])
@pytest.mark.parametrize(("code", "reason", "value"), ending_app.ENDINGS)
def test_an_app_that_exits_or_raises_ends_at_once_and_keeps_its_output(
    centre, tmp_path, is_uploaded, code, reason, value
):
    code = f"Path(__file__).with_name('history').touch(exist_ok=False); {code}"
    done, name = start(centre, ending_app.write(tmp_path / "app"), f'code="{code}"', is_uploaded=is_uploaded)
    state = load_state(centre.home.runs / name)
    assert (done.returncode, state.sessions, state.ended.reason) == (int(bool(reason)), 1, reason or ""), done.stderr
    assert (centre.home.runs / name / FILES / "_app" / "history").exists()
    assert ("fl model download" in done.stderr) == bool(reason and value)
    with centre.client() as client:
        models = [load(b"".join(client.download(str(number))))["0"].item() for number in client.run(name).models]
    assert models == pytest.approx([value] if value else [])


def test_the_exit_that_flower_makes_on_a_signal_does_not_complete_the_run(centre, tmp_path):
    sent = tmp_path / "sent"
    once = f"None if n != 1 or os.path.exists('{sent}') else (os.mkdir('{sent}'), signal.raise_signal(signal.SIGTERM))"
    _, name = start(centre, ending_app.write(tmp_path / "app"), f'code="fit(lambda n: {once})"', is_uploaded=False)
    state = load_state(centre.home.runs / name)
    assert (state.status, state.sessions, state.committed_rounds) == ("completed", 2, 3)


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_an_exit_handler_can_write_next_to_the_source(centre, tmp_path, is_uploaded):
    code = "import atexit; atexit.register(Path(__file__).with_name('history').touch)"
    _, name = start(centre, ending_app.write(tmp_path / "app"), f'code="{code}"', is_uploaded=is_uploaded)
    files = centre.home.runs / name / FILES
    wait_until(lambda: [path.name for path in files.glob("_app/*")] == ["history"])
