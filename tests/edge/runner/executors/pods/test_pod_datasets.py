"""Named datasets in task pods: what a pod mounts, when it is reused, and what it may do to the privacy ledgers."""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
from base64 import b64decode
from pathlib import Path

import pytest

from edge.runner.config import Limits
from edge.runner.executors import secagg_files
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods import spec
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.executor import PodExecutor
from edge.runner.executors.pods.spec import Owner, PodParameters
from edge.runner.task import clientapp
from edge.runner.task.outcome import MessageCancelledError
from fl.config import load
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import NotNowError, RefusedError, StorageError
from fl.flower.wire import messages
from fl.link import task_file
from fl.privacy.ledger import Charge, Ledger, ledger_path
from tests.edge.runner.executors.pods.test_pods import IMAGE, OWNER, write_message
from tests.support.local_pods import read_only_mounts, runner_keys
from tests.support.probe_apps import app_of

MOUNTS = {"tables": "/data/tables", "scans": "/data/scans", "archive": "/data/scans/mri/archive"}
VOLUMES = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in MOUNTS]
REPORTS_ITS_CONFIG = """
ROWS = []
@app.train()
def train(message, context):
    ROWS.append(context.node_config["data-dir"])
    context.state["seen"] = ConfigRecord({"rows": list(ROWS), **context.node_config})
    return reply(message, done=True)
"""


def data_of(pod):
    """Return the pod's data volumes, and each data mount as (volume, path, sub-path)."""
    mounts = [mount for mount in pod["spec"]["containers"][0]["volumeMounts"] if mount["name"] in MOUNTS]
    assert all(mount["readOnly"] and mount["recursiveReadOnly"] == "IfPossible" for mount in mounts)
    volumes = {volume["name"] for volume in pod["spec"]["volumes"]} & set(MOUNTS)
    assert volumes == {mount["name"] for mount in mounts}
    return [(mount["name"], mount["mountPath"], mount.get("subPath")) for mount in mounts]


def pod_for(path, model_dirs=()):
    config = load(PodConfig, {"image": IMAGE, "volumes": VOLUMES, "mounts": MOUNTS})
    parameters = PodParameters(
        name="x",
        site="berlin",
        digest="a" * 64,
        address="h:1",
        home="/home",
        life_s=1,
        dataset_path=path and Path(path),
        model_dirs=model_dirs,
    )
    return spec.pod(config, parameters, OWNER)


@pytest.mark.parametrize(
    ("path", "mounts"),
    [
        (None, [(name, path, None) for name, path in MOUNTS.items()]),
        ("/data/tables", [("tables", "/data/tables", None)]),
        ("/data/tables/heart", [("tables", "/data/tables/heart", "heart")]),
        ("/data/tables/2025/heart.csv", [("tables", "/data/tables/2025/heart.csv", "2025/heart.csv")]),
        ("/data/scans/ct", [("scans", "/data/scans/ct", "ct")]),
        ("/data/scans/mri", [("scans", "/data/scans/mri", "mri"), ("archive", "/data/scans/mri/archive", None)]),
        ("/data/scans/mri/archive", [("archive", "/data/scans/mri/archive", None)]),
        ("/data/scans/mri/archive/old", [("archive", "/data/scans/mri/archive/old", "old")]),
    ],
)
def test_a_pod_mounts_its_dataset_and_nothing_else(path, mounts):
    assert data_of(pod_for(path)) == mounts


def test_a_pod_also_mounts_the_policys_base_models_that_are_on_a_volume():
    pod = pod_for("/data/tables/notes", ("/data/scans/models", "/opt/models", "/data/tables/notes"))
    assert data_of(pod) == [("tables", "/data/tables/notes", "notes"), ("scans", "/data/scans/models", "models")]


@pytest.mark.parametrize("path", ["/srv/heart", "/data/tables-2", "/data/tables/../scans"])
def test_a_dataset_outside_the_volumes_gets_no_pod(path):
    with pytest.raises(RefusedError, match="on none of the volumes") as refusal:
        pod_for(path)
    assert path not in f"{refusal.value.message} {refusal.value.hint}"


class LocalCluster:
    """A cluster in which a pod is a local process with the real agent."""

    namespace = "fl-tasks"

    def __init__(self, folder):
        self.folder, self.created, self.processes = folder, [], {}
        self.host_mounts = []
        """Commands that mount shares on the node."""

    def may(self, verb, resource, namespace=None):
        return namespace is None

    def owner(self, name):
        return Owner("ServiceAccount", name, "uid")

    def pods(self, selector):
        return []

    def pod(self, name):
        return {"status": {"phase": "Running"}}

    def create_pod(self, manifest):
        self.created.append(manifest)
        return {"metadata": {"uid": "uid"}}

    def create_secret(self, manifest):
        name, address = manifest["metadata"]["name"], self.created[-1]["spec"]["containers"][0]["args"][1]
        folder = self.folder / name
        folder.mkdir()
        for key, content in manifest["data"].items():
            (folder / key).write_bytes(b64decode(content))
        argv = [sys.executable, "-m", "edge.runner.pod_agent", "--address", address]
        argv += ["--secrets", str(folder), "--work", str(folder / "work")]
        commands = [*self.host_mounts, *read_only_mounts(self.created[-1]), f"exec {shlex.join(argv)}"]
        argv = ["unshare", "-rm", "sh", "-c", " && ".join(commands)]
        env = {**os.environ, "FLWR_HOME": str(folder)}
        self.processes[name] = subprocess.Popen(argv, env=env, stdout=subprocess.DEVNULL)

    def delete_pod(self, name, grace_s):
        self.processes[name].wait(60)  # a dismissed pod exits by itself


@pytest.fixture
def cluster(tmp_path):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    made = LocalCluster(tmp_path)
    yield made
    for process in made.processes.values():
        process.kill()
        process.wait()


def move_objects_to_object_file(received):
    """Lay out an input file as the runner does for a large message."""
    entries = dict(task_file.read(received))
    kept, objects = task_file.Writer(received), task_file.Writer(clientapp.objects_path(received))
    for name, data in entries.items():
        (objects if name.startswith(clientapp.OBJECT) else kept).add(name.removeprefix(clientapp.OBJECT), data)
    kept.finish()
    objects.finish()


@pytest.fixture
def tables(tmp_path):
    for name in ("heart", "lung"):
        (tmp_path / "tables" / name / "share").mkdir(parents=True)
        (tmp_path / "tables" / name / "table.csv").touch()
    return tmp_path / "tables"


@pytest.fixture
def run(cluster, tables, tmp_path):
    """Return a function that runs a task on a dataset, and returns its outcome and the state that it left."""
    mounts = MOUNTS | {"tables": str(tables)}
    keys = {"image": IMAGE, "volumes": VOLUMES, "mounts": mounts}
    config, home = load(PodConfig, keys | runner_keys()), tmp_path / "home"
    (home / "secagg").mkdir(parents=True)
    executor = PodExecutor(
        cluster, config, Limits(time_s=300.0), 1, site="berlin", home=home, work=tmp_path / "work", say=print
    )
    fab = app_of(REPORTS_ITS_CONFIG)
    app = clientapp.unpack(fab, hashlib.sha256(fab).hexdigest(), tmp_path / "work")

    def run(path, access, beat=lambda: None):
        received, answered = tmp_path / "received.parcel", tmp_path / "answered.parcel"
        answered.unlink(missing_ok=True)
        mapping = SiteTask(rename={"age": "Alder"}).encode()
        node_config = {"data-dir": path or "", "task-rename": mapping, "data-access": access.encode()}
        write_message(received, app.digest, node_config)
        move_objects_to_object_file(received)
        outcome = executor.run(Execution(app, received, answered, beat=beat, dataset_path=path and Path(path)))
        executor.settle()
        if outcome.failure:
            return outcome, None
        state = dict(messages.context_from_bytes(clientapp.read_reply(answered).context).state["seen"])
        assert node_config.items() <= state.items()
        return outcome, state

    yield run
    executor.close()


def test_an_idle_pod_is_reused_only_for_the_same_dataset_and_keeps_no_rows_in_memory(cluster, run, tables):
    heart, lung = DataAccess(dataset="heart", columns=("age",)), DataAccess(dataset="lung")
    for path, access, pods in ((f"{tables}/heart", heart, 1),) * 2 + ((f"{tables}/lung", lung, 2),):
        outcome, state = run(path, access)
        assert (outcome.failure, outcome.raised) == ("", "")
        assert state["rows"] == [path]
        assert len(cluster.created) == pods
        assert data_of(cluster.created[-1]) == [("tables", path, access.dataset)]


@pytest.mark.extended
def test_a_pod_with_a_writable_share_below_its_data_starts_no_task(cluster, run, tables):
    share = tables / "heart/share"
    cluster.host_mounts = [f"mount -t tmpfs none {share}"]
    for path, access in ((f"{tables}/heart", DataAccess(dataset="heart")), (None, DataAccess())):
        outcome, _ = run(path, access)
        assert type(outcome.refusal) is RefusedError
        assert str(share) in outcome.detail
        assert str(tables) not in outcome.failure + outcome.refusal.message
    assert run(f"{tables}/lung", DataAccess(dataset="lung"))[0].failure == ""


@pytest.mark.extended
def test_a_task_waits_for_missing_data_and_then_gets_a_new_pod(cluster, run, tables):
    heart = f"{tables}/heart", DataAccess(dataset="heart")
    cluster.host_mounts = [f"mount -t tmpfs none {tables}/heart"]  # the directory under a share that is not mounted yet
    assert isinstance(run(*heart)[0].refusal, NotNowError)
    cluster.host_mounts = []
    assert run(*heart)[0].failure == ""


def test_a_pod_that_was_starting_for_a_cancelled_message_takes_the_next_one(cluster, run):
    def cancel():
        raise MessageCancelledError

    with pytest.raises(MessageCancelledError):
        run(None, DataAccess(), cancel)
    assert run(None, DataAccess())[0].failure == ""
    assert len(cluster.created) == 1


def test_a_task_whose_dataset_is_on_no_volume_fails_with_the_reason(cluster, run):
    outcome, _ = run("/srv/heart", DataAccess(dataset="heart"))
    assert "the dataset is on none of the volumes" in outcome.failure
    assert cluster.created == []


def charge(directory, budget, number):
    payment = Charge(run="digits", round=number, rho=0.1, answers=9, terms="", question="")
    Ledger(ledger_path(directory, budget)).charge(payment)


def answers(directory, budget):
    return Ledger(ledger_path(directory, budget)).read().runs["digits"].answers


@pytest.fixture
def ledgers(tmp_path):
    """The site's ledgers, a pod's copy of them, and a function that uploads the pod's changes."""
    home, pod, file = tmp_path / "home", tmp_path / "pod", tmp_path / "transfer"
    home.mkdir()
    for budget in ("", "adults"):
        charge(home, budget, 1)
    secagg_files.pack(home, file)
    before = secagg_files.unpack(file, pod)

    def upload():
        assert secagg_files.changed(pod, before, file)
        secagg_files.keep(file, home)

    return home, pod, upload


def test_every_budget_reaches_a_pod_and_its_charges_come_back(ledgers):
    home, pod, upload = ledgers
    charge(pod, "adults", 2)
    charge(pod, "children", 1)
    upload()
    assert [answers(home, budget) for budget in ("", "adults", "children")] == [1, 2, 1]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda path: path.write_bytes(b""), "entries are missing"),
        (lambda path: Ledger(path).begin("2031", "a new year"), "restores spent budget"),
        (lambda path: path.with_suffix(".head").write_text("7 abc"), "cannot be read"),
    ],
    ids=["emptied", "new data set", "damaged head"],
)
def test_an_upload_that_would_undo_charges_changes_no_ledger(ledgers, change, words):
    home, pod, upload = ledgers
    before = {path.name: path.read_bytes() for path in home.iterdir()}
    charge(pod, "", 2)
    for path in pod.glob("privacy*adults*"):  # a pod that uploads a whole ledger instead of its new lines
        path.unlink()
    for suffix in (".jsonl", ".head"):
        shutil.copy(ledger_path(home, "adults").with_suffix(suffix), pod)
    change(ledger_path(pod, "adults"))
    with pytest.raises(StorageError, match=words):
        upload()
    assert {path.name: path.read_bytes() for path in home.iterdir()} == before


@pytest.mark.parametrize("name", ["../egress/head.json", "../approvals/a.json", "../privacy.jsonl", "privacy.lock"])
def test_a_pod_cannot_write_the_owners_records(ledgers, tmp_path, name):
    writer = task_file.Writer(tmp_path / "upload")
    writer.add(name, b"changed")
    writer.finish()
    with pytest.raises(StorageError, match="which it may not change"):
        secagg_files.keep(tmp_path / "upload", ledgers[0])
