"""Restores a site's backup, completely or not at all. The state directory may be a mount point, and may have state.

1. The archive is unpacked and verified in ``restoring.part``. Renaming that to ``restoring`` commits the restore.
2. Under the site's lock, ``merging`` plans the changes, and the plan is stored.
3. The files are renamed into place, and the site is made to wait for its owner. This step can be repeated.

``fl site run`` calls ``finish`` before it reads anything. That completes a restore that was killed after step 1, and
one that was deferred because the site was running, as it always is for ``kubectl exec``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import errno
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from edge.backup import contents, merging
from edge.connection.certificate import ends_s
from edge.enrolment.first_policy import is_enrolled
from edge.home import Home
from edge.owner.approvals import store
from edge.owner.egress import lost_state
from edge.shell import owner_command
from fl.config import read_toml
from fl.config.names import printable
from fl.errors import BusyError, ConfigError
from fl.secagg.storage import AUTHORITY
from fl.system.files import Lock, archives, open_atomic, sync_directory, timestamped_path, write_atomic
from fl.system.files.file_errors import writing
from fl.system.text import counted

Say = Callable[[str], None]

_CONTENT, _FACTS = "content", "facts.json"
_OTHER_FILE = "restore a file that fl site backup wrote"
_RUNNING = "stop the site first; in a pod, add --at-restart, and then restart the pod"


def restore(home: Home, stream: BinaryIO, source: str, *, say: Say, at_restart: bool = False) -> None:
    """Restore a backup.

    Args:
        home: The state directory; created if needed.
        stream: The backup, which is read once.
        source: Its name in messages.
        say: Callback for the outcome.
        at_restart: Whether a running site applies the backup at its next start, instead of refusing it.

    Raises:
        BusyError: If the site is running. Nothing is changed.
        ConfigError: If the backup is damaged, or of another site or a later release. Nothing is changed.
        StorageError: If the directory cannot be written.
    """
    with contextlib.ExitStack() as stack:
        if not home.path.exists():
            stack.callback(_remove_if_empty, home.path)
        with writing(home.path):
            home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if os.geteuid() == 0 and home.path.stat().st_uid != 0:
            raise ConfigError(f"{home.path} belongs to another account", hint="run this command as the site's account")
        stack.enter_context(_own_lock(home))
        is_running = False
        try:
            stack.enter_context(Lock(home.lock))
        except BusyError as err:
            if not at_restart:
                raise BusyError(f"the site in {home.path} is running", hint=_RUNNING) from err
            is_running = True
        if not is_running and home.restore_plan.exists():
            _apply(home, say)
        _stage(home, stream, source)
        if is_running:
            say("the backup is verified and stored; restart the site to restore it")
        else:
            _apply(home, say)


def finish(home: Home, say: Say) -> None:
    """Complete a deferred or interrupted restore. Raises like ``restore``."""
    with _own_lock(home), Lock(home.lock, hint="another process runs this site"):
        if home.restoring.exists():
            _apply(home, say)


def _own_lock(home: Home) -> Lock:
    return Lock(home.path / "restoring.lock", hint="wait for the other fl site restore to end")


def _remove_if_empty(directory: Path) -> None:
    with contextlib.suppress(OSError):
        directory.rmdir()


def _stage(home: Home, stream: BinaryIO, source: str) -> None:
    part = home.path / "restoring.part"
    shutil.rmtree(part, ignore_errors=True)  # left by a restore that was killed
    backup = Home(part / _CONTENT)
    try:
        with writing(part):
            part.mkdir(mode=0o700)
            backup.path.mkdir(mode=0o700)
            problem = f"{source} is not a site's backup, or is damaged or incomplete"
            with archives.unpacking(stream, problem, hint=_OTHER_FILE) as tar:
                first = tar.next()
                if first is None or first.name != contents.METADATA:
                    raise ConfigError(f"{source} is not a site's backup", hint=_OTHER_FILE)
                archives.extract_member(tar, first, backup.path.resolve(), source, hint=_OTHER_FILE)
                archives.extract(tar, backup.path.resolve(), source, hint=_OTHER_FILE)
            _check_contents(backup, source)
            _check_same_site(home, backup, source)
            (backup.path / contents.METADATA).rename(part / _FACTS)
            (backup.path / contents.END).unlink()
            archives.sync_tree(part)
            _discard_staged(home)
            part.rename(home.restoring)
            sync_directory(home.path)
    finally:
        shutil.rmtree(part, ignore_errors=True)


def _check_contents(backup: Home, source: str) -> None:
    try:
        facts = json.loads((backup.path / contents.METADATA).read_bytes())
        is_newer = facts["format"] > contents.FORMAT
        release = printable(str(facts["fedfleet"]), 40)
        _written(facts["at_s"])
    except (OSError, ValueError, TypeError, KeyError, OverflowError) as err:
        raise ConfigError(f"{source} is not a site's backup", hint=_OTHER_FILE) from err
    if is_newer:
        raise ConfigError(f"{source} was written by fedfleet {release}", hint="install that version or later")
    if not ((backup.path / contents.END).is_file() and is_enrolled(backup)):
        raise ConfigError(f"{source} is incomplete, because the backup did not finish", hint="use another backup")
    for path in backup.path.rglob("*"):
        relative = path.relative_to(backup.path)
        if path.is_symlink() or contents.is_excluded(relative):
            name = printable(str(relative), 80)
            raise ConfigError(f"{source} contains {name}, which no backup of a site has", hint=_OTHER_FILE)
    backup.site()


def _check_same_site(home: Home, backup: Home, source: str) -> None:
    hint = "choose that site's backup, or another directory with --home"
    theirs = backup.site().id
    ours = theirs
    with contextlib.suppress(ConfigError):  # a missing or damaged file is a reason to restore
        ours = str(read_toml(home.site_file).get("id", theirs))
    if ours != theirs:
        raise ConfigError(f"{source} is a backup of {theirs}, and {home.path} belongs to {printable(ours)}", hint=hint)
    keys = [site.secagg / AUTHORITY for site in (home, backup)]
    if all(key.exists() for key in keys) and keys[0].read_bytes().strip() != keys[1].read_bytes().strip():
        raise ConfigError(f"{source} is a backup of {theirs} at another centre than that of {home.path}", hint=hint)


def _apply(home: Home, say: Say) -> None:
    """Carry out the staged restore. The caller holds the site's lock."""
    backup = Home(home.restoring / _CONTENT)
    with writing(home.path):
        if not home.restore_plan.exists():
            aside = timestamped_path(home.path / "before-restore", "files").relative_to(home.path)
            fields = dataclasses.asdict(merging.plan(home, backup))
            write_atomic(home.restore_plan, json.dumps({"aside": str(aside), "plan": fields}), mode=0o600)
        planned = json.loads(home.restore_plan.read_bytes())
        plan = merging.Plan(**planned["plan"])
        aside = home.path / planned["aside"]
        _move([name for name in plan.displaced if not os.path.lexists(aside / name)], home.path, aside)
        _move(plan.unused, backup.path, aside / "from-backup")
        _move(plan.restored, backup.path, home.path)
        for directory in (home.outbox, home.permits, home.stored_replies):  # admitted by decisions that now wait
            shutil.rmtree(directory, ignore_errors=True)
        written = _written(json.loads((home.restoring / _FACTS).read_bytes())["at_s"])
        store.suspend_approvals(home)
        lost_state.record(home, f"this site was restored from a backup of {written}", known_rho=plan.known_rho)
        _discard_staged(home)
    say(f"restored the backup of {written} in {home.path}")
    for what in plan.retained:
        say(f"kept {what}")
    if aside.exists():
        say(f"the files that were replaced or not used are in {aside}")
    _say_next_steps(home, say)


def _move(names: list[str], source: Path, destination: Path) -> None:
    """Rename the files that are still in the source, durably."""
    changed = set()
    for name in names:
        if os.path.lexists(source / name):
            target = destination / name
            for directory in reversed([parent for parent in target.parents if not parent.exists()]):
                directory.mkdir(mode=0o700)
                changed.add(directory.parent)
            _rename(source / name, target)
            changed.add(target.parent)
    for directory in changed:
        sync_directory(directory)


def _rename(source: Path, target: Path) -> None:
    """Move a file atomically, also to a directory that is another volume."""
    try:
        source.replace(target)
    except OSError as err:
        if err.errno != errno.EXDEV:
            raise
        with source.open("rb") as file, open_atomic(target, mode=0o600) as copy:
            shutil.copyfileobj(file, copy)
        source.unlink()


def _discard_staged(home: Home) -> None:
    """Rename first, so that a kill cannot leave a part of a backup that looks staged."""
    if not home.restoring.exists():
        return
    remains = home.path / "restored.part"
    shutil.rmtree(remains, ignore_errors=True)
    home.restoring.rename(remains)
    sync_directory(home.path)
    shutil.rmtree(remains)


def _say_next_steps(home: Home, say: Say) -> None:
    now = datetime.datetime.now(datetime.UTC)
    if (ends_s(home) or 0.0) < now.timestamp():
        say("the certificate has expired: ask the operator for fl server site rejoin, and join with the new token")
    approved = [entry for entry in store.entries(home) if entry.own_state(now.timestamp()) == "approved"]
    if approved:
        say(f"{counted(len(approved), 'approval')} must be given again; see fl site study list")
    say("check the policy, the datasets and the console's users, because the backup lacks what you revoked later")
    say(f"all work waits until you run: {owner_command(lost_state.STATE_BUDGET)}")


def _written(at_s: float) -> str:
    return f"{datetime.datetime.fromtimestamp(at_s, datetime.UTC):%Y-%m-%d %H:%M} UTC"
