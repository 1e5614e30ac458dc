"""What a revoked site erases, what it keeps, and which refusals start the erasure."""

import asyncio
import tempfile

import pytest

from edge.owner.egress import entries as egress_entries
from edge.owner.permits import store
from edge.site import erasure
from edge.site.temporary import temporary_directory
from edge.spool import revocation, stored_replies
from fl.errors import StorageError
from fl.protocol.revocation import METADATA
from tests.edge.link.test_clearance import admitted
from tests.support.egress import entries, findings
from tests.support.link.direct_centre import scenario
from tests.support.link.world import link, make_home, until, world

pytestmark = pytest.mark.guarantee

ERASED = (
    "outbox/a.reply.part",
    "files/up/update",
    "kept-replies/7.masked/update",
    f"site-state/cohort/{erasure.PREFIX}/update",
    "site-state/cohort/run/.state-2-1.safetensors.x.part",
    "app-state/run/reply-1",
    "work/run/content/files/cache",
    "inbox/contexts/7",
    "runner/apps/copy/cache",
    "pods/state.in",
    "permits/code.fab",
)
KEPT = (
    "secagg/privacy-notes",
    "approvals/decisions/study.json",
    "site-state/cohort/run/result-personal.safetensors",
    "site-state/cohort/run/result-fedfleet.baseline.safetensors",
    "site-state/cohort/run/state-1-1.safetensors",
    "site-state/cohort/run/private-answer",
    "app-state/run/head.json",
    "app-state/run/state-1",
    "bases/base/weights",
    "runs/7/output",
    "models/risk/model.onnx",
    "data-versions/digest",
    "tasks.log",
    "runner.log",
)


@pytest.fixture
def home(tmp_path):
    home, _, _ = make_home(tmp_path / "site", ["127.0.0.1:1"])
    for name in (*ERASED, *KEPT):
        (home.path / name).parent.mkdir(parents=True, exist_ok=True)
        (home.path / name).write_text(name)
    revocation.note_revoked(home)
    return home


def files(home):
    paths = (path for path in home.path.rglob("*") if path.is_file() and home.egress not in path.parents)
    return {str(path.relative_to(home.path)): path.read_bytes() for path in paths}


def test_only_unfinished_work_is_erased(home):
    expected = {name: content for name, content in files(home).items() if name not in (*ERASED, "revoked")}
    (home.path / "work/run/content/files").chmod(0o500)
    erasure.erase(home, print)
    assert files(home) == expected | {"revoked.erased": b""}
    assert [(entry["outcome"], entry["reason"]) for entry in entries(home, "withheld")] == [("erased", erasure.REASON)]
    assert not findings(home)


def test_a_link_to_data_is_not_followed_but_a_directory_on_another_volume_is_emptied(home, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    (data / "records.csv").touch()
    for name in ("work/run/content/data", "files/data"):
        (home.path / name).symlink_to(data)
    volume = (home.path / "work").rename(tmp_path / "volume")
    (home.path / "work").symlink_to(volume)
    erasure.erase(home, print)
    assert ((data / "records.csv").exists(), list(volume.iterdir())) == (True, [])


def test_a_full_disk_does_not_prevent_the_erasure(home, monkeypatch):
    def fail(_):
        raise StorageError("the disk is full")

    monkeypatch.setattr(egress_entries, "open_log", fail)
    said = []
    erasure.erase(home, said.append)
    assert "not in the egress log: the disk is full" in said[0]
    assert not stored_replies.entries(home)


def test_a_start_deletes_the_temporary_files_that_a_kill_has_left_but_not_those_of_another_site(
    home, tmp_path, monkeypatch
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with temporary_directory(home, "site-1") as killed, temporary_directory(home, "site-2") as other:
        (killed / "records").touch()
        with temporary_directory(home, "site-1") as current:
            assert [path.exists() for path in (killed, other, current)] == [False, True, True]
        assert not current.exists()


def test_a_long_tmpdir_holds_the_files_but_leaves_room_for_a_sockets_name(home, tmp_path, monkeypatch):
    (long := tmp_path / ("d" * 60)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    with temporary_directory(home, "site-1") as path:
        assert len(str(path)) <= 36
        assert path.resolve().parent == long
    assert not path.is_symlink()
    assert not list(long.iterdir())


def test_an_interrupted_erasure_stays_pending(home):
    def interrupt(_):
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(erasure, "remove_tree", interrupt)
        with pytest.raises(KeyboardInterrupt):
            erasure.erase(home, print)
    revocation.note_admitted(home)
    assert revocation.is_pending(home)


@scenario(start=False)
async def test_an_unsent_reply_is_logged_and_erased(it):
    async with link(it):
        path, deliver = await admitted(it)
        it.home.datasets.write_text("oops")  # so that the reply waits
        await deliver()
    study_id = store.read(it.home, path).study_id
    revocation.note_revoked(it.home)
    erasure.erase(it.home, print)
    assert [(entry["outcome"], entry["study"]) for entry in entries(it.home, "withheld")] == [("interrupted", study_id)]
    assert not [*it.home.outbox.iterdir(), *it.home.files.iterdir(), *it.home.permits.iterdir()]


def test_only_the_centres_mark_requests_the_erasure_and_only_once_for_each_revocation(tmp_path):
    async def refused(it, reason, metadata):
        it.centre.denied = reason
        it.centre.denial_metadata = metadata
        await until(lambda: it.status.centre.channel.refused == reason)

    async def main():
        async with world(tmp_path, start=False) as it:
            it.centre.denied = "not yet"
            async with link(it):
                await refused(it, "site-1 was revoked at 2027-01-01T00:00:00Z [cause: revoked]", ())
                assert not revocation.is_pending(it.home)
                await refused(it, "first", (METADATA,))
                assert revocation.is_pending(it.home)
                revocation.note_erased(it.home)
                await refused(it, "again", (METADATA,))
                assert not revocation.is_pending(it.home)
                it.centre.denied = ""
                await it.connected()
                assert not list(it.home.path.glob("revoked*"))

    asyncio.run(main())
