"""A task's progress and output while it runs, and the location of its error."""

import hashlib
import re

import numpy as np
import pytest

from edge.runner.config import Limits
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.executor import PodExecutor
from edge.runner.executors.pods.heartbeats import Heartbeats
from edge.runner.task import clientapp
from fl import disclosure
from fl.config import load
from fl.errors import RefusedError
from fl.flower import records
from fl.flower.wire import bundles
from fl.policy import loss
from fl.protocol.operations import Train
from tests.edge.runner.executors.pods.test_pod_datasets import cluster  # noqa: F401  # a fixture
from tests.edge.runner.executors.pods.test_pods import IMAGE, write_message
from tests.support.local_pods import runner_keys
from tests.support.policy_site import privacy
from tests.support.probe_apps import HEAD, PROJECT, app_of

HELD = """
import os, sys, time, fl
@app.train()
def train(message, context):
    print("epoch one")
    sys.stderr.write("\\rbar 10%\\rbar 40%")
    fl.report_progress(0.1)
    fl.report_progress(0.4)
    while not os.path.exists({gate!r}):
        time.sleep(0.05)
    print("\\nepoch two")
    return reply(message)
"""


def test_a_warm_tasks_unflushed_output_is_in_the_private_log_while_it_runs(site, tmp_path):
    site.deliver(app_of(HELD.format(gate=str(tmp_path / "gate"))))
    site.wait_said("epoch one")
    site.wait_said("bar 40%")
    (tmp_path / "gate").touch()
    assert not site.node.take().has_error()
    assert re.findall(r"epoch \w+", site.log.read_text()) == ["epoch one", "epoch two"]
    assert "epoch" not in (site.home / "tasks.log").read_text()


@pytest.mark.extended
def test_a_pod_reports_progress_and_output_while_it_runs_and_survives_a_refused_poll(cluster, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    gate, imported = tmp_path / "gate", tmp_path / "imported"
    lines, refusals = [], []
    config = load(PodConfig, {"image": IMAGE, **runner_keys()})
    (tmp_path / "home" / "secagg").mkdir(parents=True)
    places = {"home": tmp_path / "home", "work": tmp_path / "work"}
    executor = PodExecutor(cluster, config, Limits(time_s=200.0), 1, site="berlin", say=lines.append, **places)
    fab = app_of(HELD.format(gate=str(gate)) + f"time.sleep(1); open({str(imported)!r}, 'w').close()")
    app = clientapp.unpack(fab, hashlib.sha256(fab).hexdigest(), tmp_path / "work")
    write_message(tmp_path / "received", app.digest)

    def refuse(name):
        refusals.append(name)
        raise RefusedError("the cluster refuses: forbidden")

    def on_progress(fraction):
        assert imported.exists()
        cluster.pod = refuse
        if fraction == 0.4 and refusals and "bar 40%" in "".join(lines):
            gate.touch()

    try:
        outcome = executor.run(
            Execution(app, tmp_path / "received", tmp_path / "answered", beat=list, on_progress=on_progress)
        )
    finally:
        executor.close()
    assert (outcome.failure, outcome.raised) == ("", "")
    assert "\n".join(lines[:-1]) == "epoch one\nbar 40%\nepoch two"
    assert {"name": "PYTHONUNBUFFERED", "value": "1"} in cluster.created[0]["spec"]["containers"][0]["env"]
    assert {"name": "PYTHONHASHSEED", "value": "0"} in cluster.created[0]["spec"]["containers"][0]["env"]


@pytest.mark.parametrize("body", [{}, {"fraction": 7.0}, {"fraction": float("nan")}, {"fraction": "1", "output": 5}])
def test_an_empty_or_invalid_heartbeat_means_working_without_a_fraction(body):
    heartbeats = Heartbeats()
    heartbeats.receive(body)
    assert (heartbeats.is_running, heartbeats.fraction, heartbeats.take_output()) == (True, None, "")


def test_a_repeated_heartbeat_does_not_repeat_its_output():
    heartbeats = Heartbeats()
    for sequence in (1, 1, 2):
        heartbeats.receive({"output": "step\n", "sequence": sequence})
    assert heartbeats.take_output() == "step\nstep\n"


REDACTED = r"\w+Error: see the site's log, error code \w{8}"
NEEDS_NOISE = "[privacy]\nrequired = true\n"
RAISES = """\
import json, parsing
@app.train()
def train(message, context):
    parsing.parse()
"""


@pytest.fixture
def task_policy(site):
    """The policy that tasks read. The runner's own stays open, so that it admits the app."""
    path = site.home / "secagg" / "policy.toml"
    path.parent.mkdir(exist_ok=True)
    (path.parent / "authority.pub").touch()  # as after enrolment
    yield path
    path.unlink(missing_ok=True)
    path.with_name(loss.MARKER).unlink(missing_ok=True)


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("policy", "location"), [("version = 2\n", " (at parsing.py:3)"), (NEEDS_NOISE, ""), ("[privacy", "")]
)
def test_an_apps_error_names_its_innermost_own_line_if_the_policy_allows(site, task_policy, policy, location):
    task_policy.write_text(policy)
    reply = site.ask(app_of(RAISES, parsing="import json\ndef parse():\n    json.loads('Ida')"))
    assert re.fullmatch(REDACTED + re.escape(location), reply.error.reason)


def test_generated_code_is_not_named_and_a_location_is_no_row_number(site):
    reason = site.ask(app_of("exec(compile('1 / 0', __file__ + '.Ida', 'exec'))")).error.reason
    assert reason.endswith(f" (at probe_app.py:{len(HEAD.splitlines()) + 1})")
    assert disclosure.without_row_numbers("(at example.py:7)") == "(at example.py:7)"


ECG = """\
import fl, torch
class Ecg(fl.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)
    def train_data(self, site):
        return torch.utils.data.TensorDataset(torch.ones(9, 1), torch.ones({targets}))
    evaluation_data = train_data
    def fit(self, model, data, training, seed):
        model(torch.ones(2, 7))
"""


@pytest.mark.parametrize(
    ("source", "terms", "expected"),
    [
        pytest.param(ECG.format(targets=9), None, REDACTED + r" \(at ecg.py:9\)", id="a wrong shape in fit"),
        pytest.param(
            ECG.format(targets=8), privacy(), "the task failed; see the site's log for the cause", id="private"
        ),
        pytest.param(
            "\nimport missing_module",
            None,
            r"ModuleNotFoundError, missing_module is not installed: "
            r"see the site's log, error code \w{8} \(at ecg.py:2\)",
            id="import",
        ),
        pytest.param("\nimport missing_module", privacy(), REDACTED, id="private import"),
    ],
)
@pytest.mark.usefixtures("task_policy")
def test_a_tasks_error_names_its_line_unless_the_run_is_private(site, source, terms, expected):
    project = PROJECT.replace("probe_app:app", clientapp.RUN_FILE_APP)
    fab = bundles.pack({"pyproject.toml": project.encode(), "probe_server.py": b"", "ecg.py": source.encode()})
    request = Train().request(round=1, attempt=1, seed=1, cohort=3, privacy=terms)
    job = records.RunFileJob(request=request, task={"name": "ecg:Ecg"}, training={})
    reply = site.ask(fab, records.encode_job(job, records.pack({"weight": np.ones((1, 1), np.float32)})))
    assert re.fullmatch(expected, records.decode_reply("probe", request, reply.content).failure.reason)


SLOW_EXIT = """
import os, runpy, signal, time
def exit_slowly(*_):
    os.closerange(3, 1024)
    time.sleep(1)
    os._exit(143)
signal.signal(signal.SIGTERM, exit_slowly)
runpy.run_module("edge.runner", run_name="__main__")
"""


@pytest.mark.extended
def test_an_orderly_stop_is_not_logged_as_a_failure_if_the_fork_servers_channel_closes_first(make_site):
    site = make_site(start=False)
    site.start(script=SLOW_EXIT)
    assert site.ask(app_of("")).has_error()
    site.process.terminate()
    site.process.wait(20)
    assert "the runner failed" not in (site.home / "tasks.log").read_text()
