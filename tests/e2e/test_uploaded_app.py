"""A project member uploads a Flower app with secure aggregation, whose confined ServerApp is killed and resumes."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load

from fl.journal.app_run import FILES
from fl.journal.event_log import load_state
from tests.support import ending_app
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.uploads import needs_confinement
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, needs_confinement]

EXAMPLE = Path(__file__).parents[2] / "examples" / "secagg_app"
ADDITION = """
import os
for path in {secrets!r}:
    try:
        open(path, "rb")
    except PermissionError:
        continue
    raise RuntimeError(f"the ServerApp can read {{path}}")

aggregate = FedAvg.aggregate_train
def crash_once(self, number, replies):
    if number == 2 and not Path("crashed").exists():
        Path("crashed").touch()
        os.kill(os.getpid(), 9)
    return aggregate(self, number, replies)
FedAvg.aggregate_train = crash_once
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


def start(centre, app, config, *, is_uploaded=True):
    control = json.loads((centre.home.path / "control.json").read_text())
    ca, token = str(centre.home.path / control["ca"]), str(centre.folder / "token")
    remote = {"FEDFLEET_SERVER": control["url"], "FEDFLEET_TOKEN_FILE": token, "FEDFLEET_CA_FILE": ca}
    argv = [sys.executable, "-P", "-m", "fl.cli", "run", "start", app.name, "-c", config, "--json"]
    argv += [] if is_uploaded else ["--home", str(centre.home.path)]
    env = {**os.environ, **(remote if is_uploaded else {})}
    done = subprocess.run(argv, cwd=app.parent, env=env, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return done, json.JSONDecoder().raw_decode(done.stdout)[0]["run"]


def test_an_uploaded_app_runs_confined_and_resumes_after_its_process_is_killed(centre, tmp_path):
    laptop = tmp_path / "laptop"
    home = centre.home
    keys = [path for folder in (home.ca, home.secagg) for path in folder.rglob("*") if path.is_file()]
    assert keys
    shutil.copytree(EXAMPLE, laptop / "app")
    with (laptop / "app" / "secagg_app" / "server.py").open("a") as file:
        file.write(ADDITION.format(secrets=[*map(str, (*keys, home.store, home.path / "control.json"))]))
    done, name = start(centre, laptop / "app", "receipts=receipts")
    assert done.returncode == 0, done.stderr
    state, files = load_state(home.runs / name), home.runs / name / FILES
    assert (state.status, state.committed_rounds, bool(state.final_model)) == ("completed", 3, True)
    assert {path.name for path in files.rglob("*")} == {"crashed", "receipts", *(f"round-{n}.json" for n in (1, 2, 3))}
    with centre.client() as client:
        assert client.run(name).row.project == "xray"
        assert "the line has slope" in client.log(name).text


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
    once = "None if n != 1 or os.path.exists('sent') else (os.mkdir('sent'), signal.raise_signal(signal.SIGTERM))"
    _, name = start(centre, ending_app.write(tmp_path / "app"), f'code="fit(lambda n: {once})"', is_uploaded=False)
    state = load_state(centre.home.runs / name)
    assert (state.status, state.sessions, state.committed_rounds) == ("completed", 2, 3)


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_an_exit_handler_can_write_next_to_the_source(centre, tmp_path, is_uploaded):
    code = "import atexit; atexit.register(Path(__file__).with_name('history').touch)"
    _, name = start(centre, ending_app.write(tmp_path / "app"), f'code="{code}"', is_uploaded=is_uploaded)
    files = centre.home.runs / name / FILES
    wait_until(lambda: [path.name for path in files.glob("_app/*")] == ["history"])
