"""A site in a container uses only data that is mounted, and read-only throughout. The mount tables are the kernel's."""

import dataclasses
import shutil
import subprocess
import time

import pytest

from edge.owner import datasets
from edge.owner.admission import admit
from edge.owner.datasets import mount_record
from edge.site import data_watch
from edge.site.data_watch import DataWatch
from fl.errors import NotNowError, ProcessError, RefusedError
from fl.policy.loader import Policy
from fl.system.machine import mounts
from tests.support.approvals import a_request
from tests.support.owner import Owner
from tests.support.policies import OPEN
from tests.support.waiting import wait_until

pytestmark = pytest.mark.guarantee

READ_ONLY = "ro data"
SHARE = "data/the share"


@pytest.fixture
def mount(tmp_path, monkeypatch):
    """Return a function that makes mounts, each given as ``MODE DIRECTORY``, and shows the site their table."""
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    monkeypatch.setattr(mounts, "MOUNTINFO", tmp_path / "mountinfo")

    def mount(*entries):
        commands = []
        for entry in entries:
            mode, path = entry.split(" ", 1)
            commands += [f"mount --rbind '{path}' '{path}'", f"mount -o remount,bind,{mode} '{path}'"]
        commands += ["cat /proc/self/mountinfo > new", "mv new mountinfo"]
        subprocess.run(["unshare", "-rm", "sh", "-c", " && ".join(commands)], cwd=tmp_path, check=True)

    return mount


@pytest.fixture
def owner(tmp_path, capsys, mount, monkeypatch):
    owner = Owner(tmp_path, capsys)
    owner.table("data")
    owner.table("other")
    (tmp_path / SHARE).mkdir()
    (tmp_path / SHARE / "notes.txt").write_text("a record")
    owner.run("dataset", "add", "default", str(tmp_path / "data"))
    owner.run("dataset", "add", "other", str(tmp_path / "other"))
    mount(READ_ONLY, "ro other")
    monkeypatch.setenv("FEDFLEET_COMPOSE", "docker compose")
    return owner


@pytest.fixture
def start(owner, monkeypatch):
    """Return a function that starts the watch of a new container, and waits for its first check."""
    monkeypatch.setattr(data_watch, "CHECK_EVERY_S", 0.02)
    watches = []

    def start():
        for watch in watches:
            watch.close()
        time.sleep(0.1)
        watches.append(DataWatch(owner.home, owner.home.site(), print))
        wait_until(lambda: "not been checked" not in mount_record.read(owner.home).problem)
        return watches[-1]

    yield start
    watches[-1].close()


def refusal(owner, name="default"):
    """Return the refusal of a dataset, or ``None``."""
    try:
        datasets.resolve(owner.home, owner.home.site(), name)
    except RefusedError as err:
        assert str(owner.directory) not in err.message  # noqa: PT017
        return err
    return None


def wants_restart(watch):
    try:
        watch.poll()
    except ProcessError:
        return True
    return False


def empty(directory):
    shutil.rmtree(directory)
    directory.mkdir()


@pytest.mark.parametrize("variable", ["FEDFLEET_COMPOSE", "FEDFLEET_POD_NAME"])
@pytest.mark.parametrize(
    ("entries", "is_allowed"),
    [
        ((READ_ONLY,), True),
        ((), False),
        (("rw data",), False),
        ((f"rw {SHARE}", READ_ONLY), False),  # Docker before 25
        ((f"ro {SHARE}", READ_ONLY), True),  # a recursive read-only mount
        ((f"rw {SHARE}", READ_ONLY, f"ro {SHARE}"), True),  # an entry of its own
        ((READ_ONLY, f"ro {SHARE}", f"rw {SHARE}"), False),
        ((f"rw {SHARE}/notes.txt", READ_ONLY, f"ro {SHARE}"), False),
        ((READ_ONLY, "rw other"), True),
    ],
)
def test_a_dataset_is_refused_unless_all_of_it_is_read_only(owner, mount, monkeypatch, variable, entries, is_allowed):
    monkeypatch.delenv("FEDFLEET_COMPOSE")
    mount(*entries)
    assert refusal(owner) is None  # on a plain host
    monkeypatch.setenv(variable, "set")
    assert type(refusal(owner)) is (type(None) if is_allowed else RefusedError)


def test_a_writable_mount_that_another_hides_does_not_count(owner, mount):
    mount(f"rw {SHARE}", READ_ONLY)
    assert refusal(owner)
    mount(READ_ONLY, f"rw {SHARE}", "rw data", f"ro {SHARE}", READ_ONLY)
    assert refusal(owner) is None


def test_the_owner_learns_which_mount_is_writable(owner, mount):
    owner.run("dataset", "remove", "other")
    mount(f"rw {SHARE}", READ_ONLY, "rw other")
    (check,) = (it for it in owner.json("dataset", "check", status=2)["checks"] if it["status"] == "failed")
    assert f"the mount {owner.directory / SHARE} below" in check["detail"]
    assert "compose.yaml" in check["detail"]
    assert "is writable" in owner.run("dataset", "add", "other", str(owner.directory / "other"), status=2)


@pytest.mark.parametrize("is_declared", [True, False])
def test_custom_code_is_refused_while_any_data_is_writable(owner, mount, is_declared):
    if not is_declared:
        owner.run("dataset", "remove", "default")
    mount(f"rw {SHARE}", READ_ONLY, "ro other")
    request = a_request(dataset="other")
    owner.home.policy.write_text(OPEN)
    arguments = owner.home, owner.home.site(), Policy.from_file(owner.home.policy)
    assert admit(*arguments, request).dataset.name == "other"
    with pytest.raises(RefusedError, match="not mounted read-only"):
        admit(*arguments, dataclasses.replace(request, is_builtin=False))


@pytest.mark.parametrize("leftover", [None, "", "study/images/", ".keep", "lost+found/1"])
def test_a_request_waits_while_its_dataset_has_no_files(owner, leftover):
    data = owner.directory / "data"
    shutil.rmtree(data)
    if leftover is not None:
        directory, _, file = leftover.rpartition("/")
        (data / directory).mkdir(parents=True)
        if file:
            (data / directory / file).touch()
    assert isinstance(refusal(owner), NotNowError)
    assert refusal(owner, "other") is None


@pytest.mark.parametrize("is_still_a_mount", [True, False])
def test_a_share_that_is_missing_below_other_files_is_noticed(owner, mount, start, is_still_a_mount):
    mount(READ_ONLY, f"ro {SHARE}", "ro other")
    start()
    empty(owner.directory / SHARE)
    if not is_still_a_mount:
        mount(READ_ONLY, "ro other")
    for _ in range(2):
        start()
        assert isinstance(refusal(owner), NotNowError)
    record = mount_record.read(owner.home)
    assert record.waits_for(private=False) == "its data to be mounted"
    assert f"delete {mount_record.path_of(owner.home)}" in record.waits_for(private=True)
    (owner.directory / SHARE / "notes.txt").touch()
    wait_until(lambda: not mount_record.read(owner.home).problem)
    assert refusal(owner) is None


def test_a_site_restarts_for_missing_data_but_not_during_a_task_on_other_data(owner, mount, start, monkeypatch):
    monkeypatch.setattr(data_watch, "MIN_RESTART_S", 0.0)
    mount("rw data", "ro other")
    watch = start()
    time.sleep(0.2)
    assert "read-only" in mount_record.read(owner.home).waits_for(private=False)
    assert not wants_restart(watch)  # a restart would not help

    task = owner.home.path / "runner/task.json"
    task.parent.mkdir()
    task.touch()
    empty(owner.directory / "data")
    wait_until(lambda: mount_record.read(owner.home).missing_since_s)
    time.sleep(0.2)
    assert not wants_restart(watch)
    task.unlink()
    wait_until(lambda: wants_restart(watch))
