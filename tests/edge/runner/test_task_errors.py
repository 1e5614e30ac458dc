"""What the centre learns of an exception in a custom task of several modules, from a real runner or pod agent."""

import hashlib
import re

import numpy as np
import pytest

from edge.runner.config import Limits
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.executor import PodExecutor
from edge.runner.task import clientapp
from fl.config import load
from fl.data.access import DataAccess
from fl.flower import records
from fl.flower.wire import bundles
from fl.protocol.operations import CheckData, Train
from tests.edge.runner.executors.pods.test_pod_datasets import cluster  # noqa: F401  # a fixture
from tests.edge.runner.executors.pods.test_pods import IMAGE, write_message
from tests.edge.runner.test_long_tasks import NEEDS_NOISE, task_policy  # noqa: F401  # a fixture
from tests.support.failing_project import FILES, line_of
from tests.support.local_pods import runner_keys
from tests.support.policy_site import privacy
from tests.support.probe_apps import PROJECT

TEXTS = {"pyproject.toml": PROJECT.replace("probe_app:app", clientapp.RUN_FILE_APP), "probe_server.py": "", **FILES}
BUNDLE = bundles.pack({name: text.encode() for name, text in TEXTS.items()})
TRAIN = Train().request(round=1, attempt=1, seed=1, cohort=3)
PRIVATE = Train().request(round=1, attempt=1, seed=1, cohort=3, privacy=privacy())
IMPORT = {"name": "scans.needs_library:Task"}
EXIT = {"name": "scans.script:Task"}
MISSING = "ModuleNotFoundError, absent is not installed"

pytestmark = pytest.mark.usefixtures("task_policy")  # enrol the site before the run begins


def failing_in(place):
    return {"name": "scans.task:Scans", "fails_in": place}


def content_of(task, request=TRAIN):
    job = records.RunFileJob(request=request, task=task, training={"batch_size": 4})
    return records.encode_job(job, records.pack({"weight": np.ones((2, 1), np.float32)}))


def without_code(reason):
    return re.sub(r": see the site's log, error code \w{8}", "", reason)


def reason_of(site, task, request=TRAIN):
    reply = site.ask(BUNDLE, content_of(task, request))
    if reply.has_error():
        return reply.error.reason
    return without_code(records.decode_reply("probe", request, reply.content).failure.reason)


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (IMPORT, f"{MISSING} (at scans/needs_library.py:1)"),
        (EXIT, "SystemExit (at scans/script.py:2)"),
        (failing_in("constructor"), f"KeyError {line_of('look up')}"),
    ],
)
def test_an_error_while_the_task_is_loaded_has_its_class_and_line(site, task, expected):
    assert reason_of(site, task) == expected


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("task", "expected"),
    [(IMPORT, "TaskError"), (EXIT, "the app exited: sys.exit(2)"), (failing_in("constructor"), "KeyError")],
)
def test_differential_privacy_hides_the_line_and_the_import(site, task_policy, task, expected):  # noqa: F811
    assert reason_of(site, task, PRIVATE) == expected
    task_policy.write_text(NEEDS_NOISE)
    assert reason_of(site, task) == expected


@pytest.mark.extended
def test_a_data_check_has_the_line_unless_the_policy_needs_noise(site, task_policy):  # noqa: F811
    request = CheckData().request(round=0, attempt=1, seed=1)

    def check():
        reply = site.ask(BUNDLE, content_of(failing_in("data"), request))
        return records.decode_reply("probe", request, reply.content)

    assert set(map(without_code, check().report["refused"])) == {f"KeyError {line_of('look up')}"}
    task_policy.write_text(NEEDS_NOISE)
    assert "scans/" not in repr(check())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("place", "expected"),
    [
        ("workers", f"KeyError {line_of('look up')}"),
        ("own loader", f"KeyError {line_of('look up')}"),
        ("own loader, import", f"{MISSING} {line_of('import')}"),
        ("own loader, wrapped", f"RuntimeError {line_of('look up')}"),
        ("pool", f"KeyError {line_of('look up')}"),
    ],
)
def test_an_error_in_another_process_has_its_line_there(site, place, expected):
    assert reason_of(site, failing_in(place)) == expected


@pytest.mark.extended
def test_a_pod_reports_the_same_lines(cluster, tmp_path):  # noqa: F811
    config = load(PodConfig, {"image": IMAGE, **runner_keys()})
    (tmp_path / "home" / "secagg").mkdir(parents=True)
    places = {"home": tmp_path / "home", "work": tmp_path / "work"}
    executor = PodExecutor(cluster, config, Limits(time_s=200.0), 1, site="berlin", say=print, **places)
    app = clientapp.unpack(BUNDLE, hashlib.sha256(BUNDLE).hexdigest(), tmp_path / "work")

    def reason_in_pod(task, ranks=1):
        node = {"site": "berlin", "fedfleet-ranks": ranks, "data-access": DataAccess(permits_unmasked=True).encode()}
        write_message(tmp_path / "received", app.digest, node, content_of(task))
        executor.run(Execution(app, tmp_path / "received", tmp_path / "answered", beat=list))
        return without_code(clientapp.failure_of(tmp_path / "answered", reads_content=True))

    try:
        assert reason_in_pod(IMPORT) == f"{MISSING} (at scans/needs_library.py:1)"
        assert reason_in_pod(failing_in("own loader")) == f"KeyError {line_of('look up')}"
        assert reason_in_pod(failing_in("second rank"), ranks=2) == f"KeyError {line_of('look up')}"
    finally:
        executor.close()
