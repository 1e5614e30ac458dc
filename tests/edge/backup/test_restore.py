"""``fl site backup`` and ``fl site restore``: what is stored, what is refused, and what is never replaced."""

import gzip
import io
import itertools
import json
import os
import shutil
import stat
import subprocess
import sys
import tarfile
import threading

import pytest

from edge.backup import contents, restorer, writer
from edge.console import users
from edge.owner.egress import ledger_guard, ledgers
from edge.owner.egress.log import read_head
from fl.privacy.ledger import Ledger, ledger_path
from fl.secagg import ledger as secagg
from fl.secagg.storage import load_ledger, save_ledger
from fl.system.files import Lock, archives, write_atomic
from fl.worker.update_slot import UPDATE
from tests.support.egress import charge, entries, findings, send, send_private
from tests.support.site_backups import files_of, put, waits

pytestmark = pytest.mark.guarantee

RUN = "site-state/heart/" + "a" * 32
KEPT = {
    f"{RUN}/result-personal.safetensors": "model" * 20_000,
    f"{RUN}/index.json": "{}",
    ".had-policy-v3": "marker",
    "console/users/kari.json": "{}",
    "secrets/smtp.lock": "password",
    "data-versions/.key": "key",
    "paused": "",
}
LEFT_OUT = dict.fromkeys(
    (
        "inbox/contexts/7",
        "runner/task.json",
        "kept-replies/run/masked",
        "outbox/reply",
        "files/update",
        "work/run/content/rows.csv",
        "runs/7/rows.csv",
        "data/rows.csv",
        "app-state/run/state-1",
        f"{RUN}/private-answer",
        f"site-state/heart/{UPDATE}",
    ),
    "CONFIDENTIAL",
)


@pytest.fixture
def home(sites):
    home = sites.join("site")
    send_private(home, 2)
    put(home, KEPT)
    sites.back_up(home)
    return home


def charges(home, budget=""):
    return Ledger(ledger_path(home.secagg, budget)).read().lines


def test_a_backup_restores_the_owners_state_privately_and_nothing_in_transit(sites, home):
    before = files_of(home.path)
    put(home, LEFT_OUT)
    (home.path / RUN / "link").symlink_to(home.path / "data/rows.csv")
    assert "does not contain data, runs of" in sites.back_up(home)
    assert stat.S_IMODE(sites.file.stat().st_mode) == 0o600
    assert b"CONFIDENTIAL" not in gzip.decompress(sites.file.read_bytes())
    new = sites.restore("new")
    after = files_of(new.path)
    for name in before.keys() - {"egress/head.json", "secagg/privacy.lock"}:
        assert after[name].startswith(before[name]), name
    assert findings(new) == []
    assert [path for path in (new.path, *new.path.rglob("*")) if path.stat().st_mode & 0o077] == []


def test_a_file_that_the_settings_name_and_a_linked_policy_are_stored_by_content(sites, home):
    put(home, {"tls/proxy": "user:password", "../mounted.toml": "version = 3\n"})
    home.site_file.write_text(home.site_file.read_text() + 'proxy_credentials_file = "tls/proxy"\n')
    home.policy.unlink()
    home.policy.symlink_to(sites.folder / "mounted.toml")
    sites.back_up(home)
    assert {("tls/proxy", b"user:password"), ("policy.toml", b"version = 3\n")} <= files_of(
        sites.restore("new").path
    ).items()
    put(home, {"../mounted.toml": "version = 3\n# edited\n"})
    assert sites.restore("site").policy.is_symlink()


def test_a_backup_passes_through_a_pipe_and_a_redirected_file_is_private(sites, home):
    command = [sys.executable, "-m", "fl.cli", "site"]
    with (sites.folder / "redirected").open("wb") as file:
        subprocess.run([*command, "backup", "-", "--home", home.path], stdout=file, check=True)
    assert stat.S_IMODE((sites.folder / "redirected").stat().st_mode) == 0o600
    with subprocess.Popen([*command, "backup", "-", "--home", home.path], stdout=subprocess.PIPE) as source:
        subprocess.run([*command, "restore", "-", "--home", sites.folder / "new"], stdin=source.stdout, check=True)
    assert charges(sites.home("new")) == 2


def test_a_backup_overwrites_nothing_and_needs_a_site(sites, home):
    assert "already exists" in sites.fl(home, "backup", sites.file, status=2)
    assert "would be lost with it" in sites.fl(home, "backup", home.path / "b", status=2)
    assert "not a site's state directory" in sites.fl(sites.home("none"), "backup", sites.folder / "b", status=2)


def test_each_backup_of_a_working_site_is_consistent(sites, home):
    stop = threading.Event()

    def work():
        for number in itertools.takewhile(lambda _: not stop.wait(0.002), itertools.count()):
            send_private(home)
            write_atomic(home.path / RUN / f"state-{number}", "state", sync=False)
            write_atomic(home.path / RUN / "index.json", f'"state-{number}"', sync=False)
            (home.path / RUN / f"state-{number - 1}").unlink(missing_ok=True)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        for number in range(8):
            sites.back_up(home)
            new = sites.restore(f"new-{number}")
            assert findings(new) == []
            assert ledgers.behind(new.secagg, read_head(new.egress)[0].summary.ledgers) == []
            assert charges(new) >= len(entries(new))
            assert (new.path / RUN / (json.loads((new.path / RUN / "index.json").read_text()) or "")).exists()
    finally:
        stop.set()
        thread.join()


def repacked(content, *, without="", extra=None):
    packed = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(content)) as old, tarfile.open(fileobj=packed, mode="w:gz") as new:
        for member in old:
            if member.name != without:
                new.addfile(member, old.extractfile(member))
        if extra:
            archives.add_bytes(new, extra[0], extra[1].encode())
    return packed.getvalue()


DAMAGE = {
    "empty": lambda content: b"",
    "text": lambda content: b"command terminated with exit code 1\n",
    "truncated": lambda content: content[: len(content) // 2],
    "without its checksum": lambda content: content[:-4],
    "with a wrong checksum": lambda content: content[:-8] + bytes([content[-8] ^ 1]) + content[-7:],
    "unfinished": lambda content: repacked(content, without=contents.END),
    "another archive": lambda content: repacked(content, without=contents.METADATA),
    "with a foreign path": lambda content: repacked(content, extra=("../outside", "x")),
    "with a reply": lambda content: repacked(content, extra=("outbox/reply", "x")),
    "newer": lambda content: repacked(content, extra=(contents.METADATA, '{"format": 2, "fedfleet": "9", "at_s": 0}')),
}


def test_a_damaged_backup_changes_nothing(sites, home):
    content, before = sites.file.read_bytes(), files_of(home.path)
    for name, damage in DAMAGE.items():
        sites.file.write_bytes(damage(content))
        for target in ("site", "new"):
            sites.restore(target, status=2)
            assert str(sites.file) in sites.said, name
        assert (files_of(home.path), (sites.folder / "new").exists()) == (before, False), name


def test_another_sites_backup_is_refused(sites, home):
    other = sites.join("other", "lyon")
    before = files_of(other.path)
    sites.restore("other", status=2)
    assert "is a backup of berlin" in sites.said
    assert files_of(other.path) == before
    put(home, {"secagg/authority.pub": "00" * 32})
    sites.restore("site", status=2)
    assert "at another centre" in sites.said


def test_a_running_site_refuses_or_restores_at_its_next_start(sites, home):
    shutil.rmtree(home.site_state)
    with Lock(home.lock):
        before = files_of(home.path)
        sites.restore("site", status=1)
        assert "is running" in sites.said
        assert files_of(home.path) == before
        sites.restore("site", "--at-restart")
        assert not home.site_state.exists()
        assert "restart the site" in ledger_guard.alerts(home)[0]
        assert "unfinished" in sites.fl(home, "confirm", status=2)
        send_private(home)
    restorer.finish(home, print)
    assert ((home.path / RUN / "index.json").exists(), charges(home), waits(home)) == (True, 3, "site_restored")


def test_newer_ledgers_logs_keys_and_models_are_kept(sites, home):
    save_ledger(home.secagg / "ledger.json", secagg.Ledger(runs={"run": secagg.RunEntry(round=1)}))
    sites.back_up(home)
    policy = home.policy.read_text()
    send_private(home, 2)
    send_private(home, budget="children")
    save_ledger(home.secagg / "ledger.json", secagg.Ledger(runs={"run": secagg.RunEntry(round=2, revealed=True)}))
    sites.join("site", again=True)
    put(home, {f"{RUN}/result-personal.safetensors": "newer", "policy.toml": "broken", "outbox/reply": "x"})
    before = files_of(home.path)
    after = files_of(sites.restore("site").path)
    for name in before.keys() - {"egress/head.json", "policy.toml", "outbox/reply"}:
        assert after[name].startswith(before[name]), name
    assert (home.policy.read_text(), home.outbox.exists(), findings(home)) == (policy, False, [])
    assert [path.read_text() for path in home.path.glob("before-restore/*/policy.toml")] == ["broken"]
    assert "kept the newer egress log" in sites.said


def test_a_console_user_whose_removal_is_logged_does_not_return(sites, home):
    removed, lost = users.add(home, "Kari"), users.add(home, "Ola")
    sites.back_up(home)
    users.remove(home, "KARI")
    shutil.rmtree(home.path / "console")
    sites.restore("site")
    assert "kept the removal of the console user Kari" in sites.said
    assert (users.with_token(home, removed), users.with_token(home, lost).name) == (None, "Ola")


def test_older_and_damaged_ledgers_are_replaced(sites, home):
    old = sites.folder / "old"
    shutil.copytree(home.path, old)
    send_private(home, 2)
    send_private(home, budget="children")
    sites.back_up(home)
    put(sites.home("old"), {"secagg/privacy.children.jsonl": "damaged\n", "secagg/privacy.children.head": "1 x"})
    restored = sites.restore("old")
    assert (charges(restored), charges(restored, "children"), len(entries(restored))) == (4, 1, 5)
    assert findings(restored) == []


def test_a_new_directory_that_has_worked_keeps_its_records_and_counts_the_backups_budget(sites, home):
    save_ledger(home.secagg / "ledger.json", secagg.Ledger(together={"data": [("a", "b")]}))
    sites.back_up(home)
    new = sites.join("new", again=True)
    charge(new, run="another")
    send(new, protection="noised")
    save_ledger(new.secagg / "ledger.json", secagg.Ledger(together={"data": [("b", "c")]}))
    sites.restore("new")
    assert (charges(new), len(entries(new))) == (1, 1)
    assert load_ledger(new.secagg / "ledger.json").together == {"data": [("b", "c"), ("a", "b")]}
    assert len(list(new.path.glob("before-restore/*/from-backup/*/*.jsonl"))) == 2
    sites.fl(new, "confirm", "--spent", "0")
    assert sites.json(new, "privacy")["rho"] == pytest.approx(0.02)


def test_a_new_directory_from_which_nothing_has_left_gets_the_backups_log_and_keeps_its_keys(sites, home):
    sites.connect(home)
    new = sites.join("new", again=True)
    key = new.transport_key.read_bytes()
    sites.restore("new")
    sites.connect(new)
    assert (charges(new), len(entries(new)), findings(new), new.transport_key.read_bytes()) == (2, 2, [], key)


def test_a_pod_with_a_new_volume_gets_the_start_of_its_log_back(sites, home):
    send(home)
    (home.egress / "000001.jsonl").unlink()
    assert waits(home) == "egress_log_gap"
    sites.restore("site")
    sites.fl(home, "confirm", "--spent", "0")
    assert (len(entries(home)), waits(home, ""), read_head(home.egress)[0].summary.replies) == (2, "", 3)


class Killed(BaseException):
    pass


def test_a_restore_that_is_killed_at_any_rename_has_changed_nothing_or_is_finished_at_the_next_start(
    sites, home, monkeypatch
):
    shutil.rmtree(home.site_state)
    home.policy.write_text("version = 3\n")
    outcomes = set()
    for last in itertools.count():
        copy = sites.home(f"copy-{last}")
        shutil.copytree(home.path, copy.path)
        steps = itertools.count()

        def until_killed(function, steps=steps, last=last):
            def call(*arguments, **options):
                if next(steps) >= last:
                    raise Killed
                return function(*arguments, **options)

            return call

        with monkeypatch.context() as patch, sites.file.open("rb") as stream:
            for name in ("rename", "replace"):
                patch.setattr(os, name, until_killed(getattr(os, name)))
            try:
                restorer.restore(copy, stream, "backup", say=print)
                break
            except Killed:
                pass
        restorer.finish(copy, print)
        is_restored = waits(copy) == "site_restored"
        outcomes.add(is_restored)
        assert (copy.path / RUN / "index.json").exists() == is_restored
        assert (copy.policy.read_text() != "version = 3\n") == is_restored
        assert len(list(copy.path.glob("before-restore/*/policy.toml"))) == is_restored
    assert outcomes == {True, False}


def test_a_backup_that_fails_leaves_no_file(sites, home, monkeypatch):
    def fail(*_):
        raise PermissionError(13, "Permission denied", "secagg/privacy.jsonl")

    monkeypatch.setattr(writer, "_capture_ledgers", fail)
    assert "cannot read secagg/privacy.jsonl" in sites.fl(home, "backup", sites.folder / "failed", status=1)
    assert list(sites.folder.glob("*failed*")) == []
