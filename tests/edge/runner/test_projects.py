"""A real runner and real task pod agents run a project, and report on its requirements."""

import hashlib
import json

import numpy as np
import pytest

from edge.home import Home
from edge.owner.approvals import store
from edge.runner.executors.warm.working_copies import MAX_COPIES, WorkingCopies
from edge.runner.task import clientapp
from edge.runner.wheelhouse import stored_code
from fl import cli
from fl.errors import NotNowError, RefusedError
from fl.flower import records, signing
from fl.flower.wire import bundles
from fl.flower.wire.messages import reason_of
from fl.projects import manifest
from fl.protocol.approval import is_pending
from fl.protocol.operations import Initialise, Ping, Train
from fl.protocol.requirements import REPORT_KEY, Report, Unmet
from server.flower.runs import PYPROJECT
from tests.edge.runner.executors.pods.test_pod_datasets import cluster  # noqa: F401
from tests.edge.runner.test_requirements import OTHER_IMAGE, pods  # noqa: F401
from tests.support import approvals
from tests.support.wheels import build_wheel

TASK = {"name": "lab.task:Probe", "settings": "width.txt"}
SOURCE = b"""
import dataclasses, pathlib
import tool
import fl

AT_IMPORT = int(open("width.txt").read())

@dataclasses.dataclass(frozen=True)
class Probe(fl.Task):
    settings: pathlib.Path
    overwrites: bool = False

    def model(self):
        import torch
        root = pathlib.Path(__file__).parents[2]
        assert (root / ".tables/raw.bin").read_bytes() == bytes([0, 255])
        width = AT_IMPORT + int(self.settings.read_text())
        has_cache = (root / "cache").exists()
        open("cache", "w").close()
        if self.overwrites:
            self.settings.write_text("70")
        return torch.nn.Linear(width, 1 + has_cache)

    def train_data(self, site):
        return [([float(row)], [0.0]) for row in range(20)]

    evaluation_data = train_data
"""
FILES = {"src/lab/task.py": SOURCE, "width.txt": b"3", ".tables/raw.bin": bytes([0, 255])}
MANIFEST = manifest.Manifest(files=tuple(FILES), requirements=("numpy", "tool"), uses_src=True)
BUNDLE = signing.task_bundle({**FILES, manifest.FILE: MANIFEST.encode()})
NO_WHEEL = "the wheelhouse has no compatible wheel of tool"


def job_for(operation, **options):
    return records.RunFileJob(request=operation.request(round=0, attempt=1, seed=1), task=TASK | options, training={})


def ask(site, operation, *, run_id=1, keep_loaded=None, **options):
    job = job_for(operation, **options)
    message = site.ask(BUNDLE, records.encode_job(job, None, keep_loaded=keep_loaded), run_id=run_id)
    return message.error if message.has_error() else records.decode_reply("", job.request, message.content)


def unpack(bundle, directory):
    return clientapp.unpack(bundle, hashlib.sha256(bundle).hexdigest(), directory)


def study(capsys, home, command, *options):
    (entry,) = store.entries(home)
    assert cli.run(["site", "study", command, entry.id, *options, "--home", str(home.path)]) == 0
    return capsys.readouterr().out


def test_the_owner_sees_a_missing_wheel_first_and_adds_it_without_a_new_approval(make_site, tmp_path, capsys):
    wheels = tmp_path / "wheels"
    wheels.mkdir()
    site = make_site(wheelhouse=str(wheels))
    home = Home(site.home)
    site.policy.write_text(approvals.POLICY + "[apps]\nallow = []\n")
    refusal = ask(site, Ping(with_requirements=True))
    assert is_pending(reason_of(refusal).cause)
    assert "tool" not in refusal.reason
    shown = study(capsys, home, "show")
    for line in (*FILES, "numpy: available", f"tool: lacking ({NO_WHEEL})"):
        assert line in shown

    study(capsys, home, "approve", "--until", "2999-01-01", "--accept-risk")
    report = Report.decode(ask(site, Ping(with_requirements=True)).report[REPORT_KEY])
    assert report == Report((Unmet(1, "missing", NO_WHEEL),), cannot_start=True)
    assert ask(site, Initialise()).failure.code == "task_failed"

    build_wheel(wheels, "tool")
    assert "tool: available" in study(capsys, home, "show")
    assert not (site.work / "packages").exists()
    assert ask(site, Initialise()).arrays["weight"].shape == (1, 6)


@pytest.mark.extended
@pytest.mark.parametrize(("warm_apps", "keep_loaded"), [(3, False), (3, True), (0, False)])
def test_a_tasks_writes_change_neither_the_project_nor_another_run(make_site, tmp_path, warm_apps, keep_loaded):
    wheels = build_wheel(tmp_path / "wheels", "tool").parent
    site = make_site(wheelhouse=str(wheels), warm_apps=warm_apps, preload=("torch",))

    def shape(**options):
        return ask(site, Initialise(), keep_loaded=keep_loaded, **options).arrays["weight"].shape

    assert shape() == (1, 6)
    assert shape(run_id=2) == (1, 6)
    assert shape(overwrites=True) == (1, 6)  # without the cache, as in a new pod
    assert shape() == (1, 6)


RESUMING = b"""
import os
import numpy, torch
import fl

class Lazy(torch.utils.data.Dataset):
    __len__ = lambda self: 40
    __getitem__ = lambda self, index: (torch.tensor(numpy.load("cache/rows.npy")[index]), 0)

class Resuming(fl.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def train_data(self, site):
        os.makedirs("cache", exist_ok=True)
        numpy.save("cache/rows.npy", numpy.ones((40, 1), "f4"))
        return Lazy()

    evaluation_data = lambda self, site: []

    def fit(self, model, data, training, seed):
        if os.path.exists("cache/last.npy"):
            model.weight.data[:] = torch.tensor(numpy.load("cache/last.npy"))
        model.weight.data += data[0][0]
        numpy.save("cache/last.npy", model.weight.data.numpy())
        return {}
"""


@pytest.mark.parametrize("keep_loaded", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_a_training_does_not_find_its_checkpoint_but_kept_data_finds_its_files(make_site, keep_loaded):
    site = make_site(preload=("torch",))
    bundle = signing.task_bundle({"lab.py": RESUMING, manifest.FILE: manifest.Manifest(files=("lab.py",)).encode()})
    for number in (1, 2):
        request = Train().request(round=number, attempt=1, seed=1)
        job = records.RunFileJob(request=request, task={"name": "lab:Resuming"}, training={})
        model = records.pack({"weight": np.full((1, 1), 10.0 * number, np.float32)})
        message = site.ask(bundle, records.encode_job(job, model, keep_loaded=keep_loaded), run_id=1)
        reply = records.decode_reply("", request, message.content)
        assert reply.failure is None
        assert reply.arrays["weight"].item() == 1


def test_a_new_process_finds_only_the_projects_files(tmp_path):
    copies = WorkingCopies(lambda copy, reason: None)
    copy = copies.for_run(unpack(BUNDLE, tmp_path), "1")
    own = set(copy.directory.rglob("*"))
    (copy.directory / "src/runs").mkdir()
    (copy.directory / "src/runs/last.pt").write_text("left by a kill")
    (copy.directory / "data").symlink_to(tmp_path)
    copies.reset(copy)
    assert set(copy.directory.rglob("*")) == own


def test_only_recent_runs_keep_a_copy_and_a_changed_copy_is_restored(tmp_path):
    app = unpack(BUNDLE, tmp_path)
    ended = []
    copies = WorkingCopies(lambda copy, reason: ended.append(copy))
    first, second, *_ = [copies.for_run(app, str(run)) for run in range(MAX_COPIES + 1)]
    assert not first.directory.exists()
    (second.directory / "width.txt").write_text("70")
    assert (copies.for_run(app, "1").directory / "width.txt").read_text() == "3"
    assert ended == [first, second]
    for run in range(MAX_COPIES):
        copies.for_run(app, f"later {run}", in_use={second.digest})
    assert second.directory.exists()


@pytest.mark.parametrize(("dependencies", "is_builtin"), [("[]", True), ('["tool"]', False)])
def test_a_bundle_with_requirements_is_not_built_in(tmp_path, dependencies, is_builtin):
    pyproject = PYPROJECT.replace("dependencies = []", f"dependencies = {dependencies}")
    app = unpack(bundles.pack({"pyproject.toml": pyproject.encode()}), tmp_path)
    request = approvals.a_request()
    assert clientapp.describe(request, app, {}, request.job).is_builtin is is_builtin


def test_a_newer_manifest_is_refused(tmp_path):
    with pytest.raises(clientapp.AppError, match="newer format"):
        unpack(approvals.task_bundle({manifest.FILE: b'{"format": 4}'}), tmp_path)


def test_a_task_gets_its_own_image(pods, cluster):  # noqa: F811
    images = {"fedfleet/fedfleet-run": "all-tasks:1", "task/lab.task:Probe": OTHER_IMAGE}
    executor, app, received = pods(BUNDLE, app_images=images)
    executor.check_requirements(app.for_job(job_for(Ping())), received, beat=lambda: None)
    assert cluster.created[0]["spec"]["containers"][0]["image"] == OTHER_IMAGE


@pytest.fixture
def pending_home(tmp_path):
    home = approvals.a_home(tmp_path / "site")
    with pytest.raises(NotNowError):
        approvals.ask(home, approvals.a_request(task=TASK, bundle=BUNDLE))
    return home


def test_a_review_never_takes_its_own_environment_for_the_task_image(pending_home, capsys):
    pending_home.site_file.write_text(pending_home.site_file.read_text() + 'pods = "pods.toml"\n')
    review = json.loads(study(capsys, pending_home, "show", "--json"))["code"]["requirements"]
    assert [finding["state"] for finding in review["findings"]] == ["not checked"] * 2
    assert "is not running" in review["unchecked"]


@pytest.mark.parametrize(("task", "words"), [(TASK["name"], "is not approved"), ("other:Task", "does not have")])
def test_an_owners_command_runs_only_the_approved_code_of_its_task(pending_home, task, words):
    (entry,) = store.entries(pending_home)
    with pytest.raises(RefusedError, match=words), stored_code.unpacked(pending_home, entry.id, task):
        pass
