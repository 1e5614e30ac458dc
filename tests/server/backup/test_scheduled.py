"""The bound on scheduled backups, their replacement after an erasure, and the erasures that a restore repeats."""

import contextlib
import gzip
import json
import os
import shutil
import time

import pytest
from sqlalchemy import select, update

from fl import cli
from fl.errors import ConfigError, FLError, StorageError
from fl.system.files import Lock
from server import backup
from server.actions import recovery
from server.backup import archive, erasures, scheduled, writing
from server.client import Client
from server.home import Home
from server.notifications.conditions import current_conditions
from server.registry.registrar import Registrar
from server.scheduler import recover
from server.settings.notify import DEFAULT_KINDS
from server.store import audit, erased_mark
from server.store.backends import VARIABLE
from server.store.tables import Model, Run
from server.views import health
from tests.server.api.test_erasure import Centre
from tests.support import control_planes
from tests.support.control_planes import OPERATOR

pytestmark = pytest.mark.guarantee


class Killed(BaseException):
    pass


class Scheduled(Centre):
    """Has a volume for backups, away from its state directory."""

    def __init__(self, folder):
        (folder / "centre").mkdir()
        super().__init__(folder / "centre")
        self.folder = folder
        self.volume = folder / "volume"
        self.volume.mkdir()

    def back_up(self, name, *options, status=0):
        file = self.volume / (f"fedfleet-{name}.backup" if isinstance(name, int) else name)
        assert cli.run(["server", "backup", str(file), "--home", str(self.home.path), *options]) == status
        return file

    def names(self):
        return [file.stem.removeprefix("fedfleet-") for file in scheduled.files(self.volume)]

    def holds_weights(self, file):
        directory = self.folder / "unpacked"
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        archive.unpack(file, directory)
        return bool(self.copies(Home(directory)))

    def alert(self):
        """Return the alert's cause, after checking that the status, notifications and metrics agree."""
        with self.store.read() as session:
            problems = health.status(session, time.time(), home=self.home).grouped
            kinds = {condition.kind for condition in current_conditions(session, time.time(), home=self.home)}
        cause = "".join(problem.cause for problem in problems if problem.kind == "backup_failed")
        has_metric = 'subject="complete backup"' in self.plane.client().get("/metrics").text
        assert bool(cause) == ("centre.backup_failed" in kinds.intersection(DEFAULT_KINDS)) == has_metric
        return cause

    def work(self):
        """Do what the retention thread does when the centre starts."""
        self.worker.complete_deletions()
        return scheduled.apply_erasures(self.home, self.store)

    def lose(self):
        shutil.rmtree(self.home.path)

    @contextlib.contextmanager
    def restored(self, file, *options):
        """Yield a client of the restored centre, and its state directory."""
        home = Home(self.folder / "elsewhere" / "home")
        assert cli.run(["server", "restore", str(file), "--home", str(home.path), *options]) == 0
        with contextlib.closing(Registrar(home)) as registrar:
            transport = control_planes.create(home.path.parent, registrar).client()._transport
            yield Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=transport), home


@pytest.fixture
def centre(tmp_path):
    centre = Scheduled(tmp_path)
    with contextlib.closing(centre.store):
        yield centre


def limit_volume(monkeypatch, centre, size_bytes):
    def free_bytes(home, directory):
        return size_bytes - sum(file.stat().st_size for file in directory.iterdir())

    monkeypatch.setattr(scheduled, "_free_bytes", free_bytes)


# ---- the bounds ----


def test_the_oldest_scheduled_backups_are_removed_and_no_others(centre):
    others = [centre.back_up("before-1.backup"), centre.back_up("by-hand")]
    for number in (9, 10, 11):
        centre.back_up(number, "--keep-last", "2")
    assert (centre.names(), centre.alert()) == (["10", "11"], "")
    assert all(file.exists() for file in others)
    assert not centre.back_up("other", "--keep-last", "2", status=2).exists()


@pytest.mark.parametrize("flaw", ["none", "unfinished", "truncated", "altered", "empty"])
def test_the_last_complete_backup_outlasts_the_bound_with_an_alert(centre, flaw):
    centre.back_up(1)
    second = centre.back_up(2, *(("--journals", flaw) if flaw in archive.JOURNALS else ()))
    content = second.read_bytes()
    damaged = {"truncated": content[:-1], "altered": content[:-8] + bytes(4) + content[-4:], "empty": b""}
    second.write_bytes(damaged.get(flaw, content))
    centre.back_up(3, "--journals", "none", "--keep-last", "1")
    assert centre.names() == ["1", "3"]
    assert "fedfleet-1.backup is kept beyond the bound of 1" in centre.alert()
    centre.back_up(4, "--keep-last", "1")
    assert (centre.names(), centre.alert()) == (["4"], "")


def test_the_last_backup_of_a_lost_run_outlasts_the_bound_until_the_run_is_deleted(centre):
    centre.back_up(1)
    centre.back_up(2)
    shutil.rmtree(centre.home.runs)
    for number in (3, 4):
        centre.back_up(number, "--keep-last", "1")
    assert centre.names() == ["2", "4"]
    assert "has the last copy of run first" in centre.alert()
    centre.client.delete_run("first")
    centre.back_up(5, "--keep-last", "1")
    assert (centre.names(), centre.alert()) == (["5"], "")


def test_the_last_backup_of_a_lost_run_is_not_removed_to_make_room(centre, monkeypatch):
    (centre.home.runs / "first" / "large").write_bytes(os.urandom(2 << 20))
    centre.back_up(1)
    shutil.rmtree(centre.home.runs)
    centre.back_up(2)
    limit_volume(monkeypatch, centre, 2 << 20)
    centre.back_up(3, "--keep-last", "7", status=StorageError.exit_status)
    assert centre.names() == ["1", "2"]


def test_a_full_volume_loses_its_oldest_backups_but_never_the_last_complete_one(centre, monkeypatch):
    (centre.home.models / "large").parent.mkdir(exist_ok=True)
    (centre.home.models / "large").write_bytes(os.urandom(2 << 20))
    limit_volume(monkeypatch, centre, 8 << 20)
    for number in range(1, 6):
        centre.back_up(number, "--keep-last", "7")
    assert (centre.names(), centre.alert()) == (["3", "4", "5"], "")

    (centre.home.models / "larger").write_bytes(os.urandom(4 << 20))  # would fit only into an empty volume
    centre.back_up(6, "--keep-last", "7", status=StorageError.exit_status)
    assert centre.names() == ["3", "4", "5"]
    assert "beside fedfleet-5.backup, which must stay" in centre.alert()


# ---- an erasure replaces backups ----


def test_an_erasure_replaces_exactly_the_scheduled_backups_that_hold_the_model(centre):
    centre.back_up(1)
    centre.train("second", "lyon", "berlin", seed=6)
    centre.weights = b"".join(centre.client.download("2"))
    by_hand = centre.back_up("by-hand")
    assert centre.holds_weights(centre.back_up(2))
    centre.back_up(3, "--journals", "none")
    assert centre.client.erase_model(2, dry_run=True).backups == (str(centre.volume),)
    assert centre.names() == ["1", "2", "3"]

    erasure = centre.erase(2)
    assert not erasure.is_pending
    assert any("earlier backups may still hold it" in line for line in erasure.remaining)
    first, replacement = scheduled.files(centre.volume)
    assert (first.name, archive.is_complete(replacement)) == ("fedfleet-1.backup", True)
    assert [centre.holds_weights(file) for file in (replacement, by_hand)] == [False, True]
    assert centre.work()
    assert scheduled.files(centre.volume) == [first, replacement]


@pytest.mark.parametrize("step", ["record_erasures", "write_locked", "_audit", "_remove"])
def test_a_killed_replacement_leaves_a_complete_backup_and_is_completed(centre, monkeypatch, step):
    def kill(*args):
        raise Killed

    centre.back_up(1)
    with monkeypatch.context() as patch:
        patch.setattr(scheduled, step, kill)
        patch.setattr(scheduled.Replacement, "start", scheduled.Replacement.run)
        with pytest.raises(Killed):
            centre.actions.retention.erase_model(OPERATOR, 1, reason="request 17")
    assert archive.is_complete(centre.volume / "fedfleet-1.backup")
    assert centre.client.erase_model(1, dry_run=True).is_pending
    (centre.volume / ".fedfleet-2.backup.part").write_bytes(centre.weights)
    assert centre.work()
    record, replacement = sorted(centre.volume.iterdir())
    assert record.name == erasures.RECORD
    assert (archive.is_complete(replacement), centre.holds_weights(replacement)) == (True, False)


def test_without_room_an_erasure_keeps_the_last_complete_backup_and_raises_the_alert(centre, monkeypatch):
    centre.back_up(1)
    with monkeypatch.context() as patch:
        limit_volume(patch, centre, 1)
        assert centre.erase().is_pending
    assert centre.names() == ["1"]
    assert "may still hold an erased model" in centre.alert()
    centre.back_up(2)
    assert (centre.names(), centre.alert()) == (["2"], "")


def test_a_backup_that_the_centre_cannot_read_raises_the_alert(centre, monkeypatch):
    file = centre.back_up(1)
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: path != file and access(path, mode))  # root reads any file
    assert centre.erase().is_pending
    assert f"cannot read {file}" in centre.alert()


def test_a_backup_that_is_under_way_stays_whole_and_is_then_replaced(centre, monkeypatch):
    def erase_then_list(*args):
        monkeypatch.undo()
        assert centre.erase().is_pending
        return writing._journals(*args)

    monkeypatch.setattr(writing, "_journals", erase_then_list)
    assert centre.holds_weights(centre.back_up(1))
    centre.worker.complete_deletions()
    centre.worker.replace_backups().join()
    assert [centre.holds_weights(file) for file in scheduled.files(centre.volume)] == [False]
    assert not centre.copies()


def test_an_erasure_replaces_a_backup_whose_store_is_damaged(centre):
    file = centre.back_up(1)
    file.write_bytes(gzip.compress(gzip.decompress(file.read_bytes()).replace(b"SQLite format 3", bytes(15))))
    assert centre.holds_weights(file)
    assert not centre.erase().is_pending
    [replacement] = scheduled.files(centre.volume)
    assert (archive.is_complete(replacement), centre.holds_weights(replacement)) == (True, False)


def test_the_directory_of_an_audit_record_without_facts_is_known(centre):
    backup.write(centre.home, file := centre.volume / "fedfleet-1.backup")
    with centre.store.write() as session:
        audit.append(session, OPERATOR, "server.backup", str(file))
    centre.erase()
    assert not file.exists()


def test_another_centres_backups_are_not_replaced(centre, tmp_path):
    (tmp_path / "other").mkdir()
    other = Scheduled(tmp_path / "other")
    other.volume = centre.volume
    with contextlib.closing(other.store):
        with other.store.write() as session:
            session.execute(update(Run).values(submitted_s=Run.submitted_s + 1))
        centre.back_up(1)
        kept = other.back_up(2)
    centre.erase()
    assert (len(centre.names()), centre.names()[0], kept.exists()) == (2, "2", True)


def test_a_trial_restore_leaves_the_running_centres_backups_alone(centre):
    file = centre.back_up(1)
    with Lock(centre.home.path / "lock"), centre.restored(file, "--confirm") as (client, _):
        assert client.erase_model(1, reason="a trial").backups == ()
    assert list(centre.volume.iterdir()) == [file]


# ---- a restore repeats erasures ----


def assert_erased(centre, client, home):
    assert not centre.copies(home)
    with pytest.raises(FLError, match="erased on"):
        b"".join(client.download("1"))
    assert client.model_card("1").model.erased.reason == "request 17"
    assert [model.number for model in client.models() if model.erased] == [1]


@pytest.mark.parametrize("source", ["record", "newer backup", "same place", "put aside", "named", "PostgreSQL"])
def test_a_restore_repeats_an_erasure_from_any_source(tmp_path, request, monkeypatch, capsys, source):
    if source == "PostgreSQL":
        monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())
    centre = Scheduled(tmp_path)
    centre.client.set_alias("staging", 1)
    centre.release(1)
    centre.train("child", "berlin", "lyon", start=centre.upload())
    if source == "record":
        centre.back_up(1)
    file = centre.back_up("by-hand")
    centre.erase()
    if source == "newer backup":
        centre.back_up("later", "--journals", "none")
    for replacement in scheduled.files(centre.volume):
        replacement.unlink()
    centre.store.close()
    options = []
    if source in ("put aside", "named"):
        moved = tmp_path / ("elsewhere" if source == "put aside" else "far") / "old"
        moved.parent.mkdir()
        centre.home.path.rename(moved)
        (moved / erasures.RECORD).unlink()
        options = ["--old-home", str(moved)] if source == "named" else []
    elif source == "PostgreSQL":
        monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())
    elif source != "same place":
        centre.lose()
    with centre.restored(file, "--confirm", *options) as (client, home):
        said = capsys.readouterr().err.rpartition("restored ")[2]
        assert "erased model 1 again" in said
        assert "journals are not included" not in said
        assert_erased(centre, client, home)
        assert not list(home.artifacts.rglob("*.onnx"))
        assert b"".join(client.download("2"))


def test_an_erasure_is_repeated_although_the_backup_shows_its_run_unfinished_protected_and_needed(centre):
    queued = centre.submit(centre.checkpoint("first"))
    with centre.store.write() as session:
        session.delete(session.get_one(Model, 1))
        session.execute(update(Run).where(Run.name == "first").values(state="running"))
    centre.client.tag_run("first", ["keep"])
    file = centre.back_up("by-hand")
    centre.client.tag_run("first", remove=["keep"])
    centre.actions.runs.stop(OPERATOR, queued)
    with centre.store.write() as session:
        run = session.scalars(select(Run).where(Run.name == "first")).one()
        run.state = "completed"
    recover._fill(centre.store, run, centre.home.runs / "first")
    centre.erase()
    with centre.restored(file) as (client, home):
        assert_erased(centre, client, home)
        assert client.run(queued).row.state == "stopped"


def test_a_killed_restore_leaves_no_state_directory_with_the_erased_model(centre, monkeypatch, tmp_path):
    def kill(*args):
        raise Killed

    file = centre.back_up("by-hand")
    centre.erase()
    monkeypatch.setattr("server.retention.repetition.purge", kill)
    with pytest.raises(Killed):
        recovery.restore(file, Home(tmp_path / "new"), OPERATOR)
    assert not (tmp_path / "new").exists()


def test_a_restore_fills_a_linked_directory_and_refuses_one_that_it_cannot_replace(centre, tmp_path, monkeypatch):
    file = centre.back_up(1)
    disk = tmp_path / "disk"
    disk.mkdir()
    (tmp_path / "link").symlink_to(disk)
    for patch in (lambda own: own.chdir(disk), lambda own: own.setattr(os.path, "ismount", disk.__eq__)):
        with monkeypatch.context() as own:
            patch(own)
            with pytest.raises(ConfigError, match="cannot replace"):
                backup.restore(file, Home(disk))
    backup.restore(file, Home(tmp_path / "link"))
    assert centre.copies(Home(disk))


def test_an_unconfirmed_restore_displaces_no_backup(centre):
    file = centre.back_up(1)
    content = file.read_bytes()
    centre.erase()
    file.write_bytes(content)
    before = centre.names()
    with centre.restored(file) as (_, home), contextlib.closing(home.open_store()) as store:
        assert not scheduled.apply_erasures(home, store)
        assert centre.names() == before
        assert cli.run(["server", "confirm", "--yes", "--home", str(home.path)]) == 0
        assert scheduled.apply_erasures(home, store)
    assert not any(map(centre.holds_weights, scheduled.files(centre.volume)))


@pytest.mark.parametrize("text", ["", "[]", '{"format": 1, "erasures": [{}]}', '{"format": 2, "erasures": []}'])
def test_a_damaged_record_stops_a_restore_and_is_written_again(centre, tmp_path, capsys, text):
    file = centre.back_up(1)
    (centre.volume / erasures.RECORD).write_text(text)
    assert cli.run(["server", "restore", str(file), "--home", str(tmp_path / "new")]) == 2
    assert "cannot read the record of erasures" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
    centre.erase()
    (entry,) = json.loads((centre.volume / erasures.RECORD).read_text())["erasures"]
    with centre.store.read() as session:
        assert [entry["digest"]] == [model.digest for model in erased_mark.models(session)]
