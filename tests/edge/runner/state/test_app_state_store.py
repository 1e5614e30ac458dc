"""The store commits atomically, and stays within the owner's limit."""

import errno
import os
import time

import pytest

from edge.runner.state.app_state_store import EVICTABLE_AFTER_S, Content, Head, Store
from fl.errors import StorageError

pytestmark = pytest.mark.guarantee

KIB = 1024


def commit(store, key, number, *, state_kib=0, reply_kib=1):
    before = store.head(key) or Head(binding="", folder="1")
    head = Head(binding="", folder="1", state=str(number), replies=before.replies, forgotten_s=before.forgotten_s)
    head = head.with_reply(str(number), number, reply_kib * KIB, store.limit_bytes)
    sizes = {f"state-{number}": state_kib * KIB, f"reply-{number}": reply_kib * KIB}
    store.commit(key, head, {name: Content(size, [bytes(size)]) for name, size in sizes.items()})


def names(store, key):
    return sorted(path.name for path in (store.directory / key).iterdir())


@pytest.mark.parametrize("failing_sync", range(3))
def test_a_full_disk_at_any_write_leaves_the_previous_commit(tmp_path, monkeypatch, failing_sync):
    store = Store(tmp_path / "app-state", 100 * KIB)
    commit(store, "run", 1)
    before, calls = store.head("run"), iter(range(100))

    def fsync(_):
        if next(calls) == failing_sync:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(StorageError, match="No space left"):
        commit(store, "run", 2)
    assert (store.head("run"), names(store, "run")) == (before, ["head.json", "reply-1", "state-1"])


def test_replies_make_room_before_state_and_only_an_idle_runs_state_is_deleted(tmp_path):
    store = Store(tmp_path / "app-state", 100 * KIB)
    commit(store, "old", 1, state_kib=30, reply_kib=20)
    commit(store, "new", 1, state_kib=55)
    assert names(store, "old") == ["head.json", "state-1"]
    with pytest.raises(StorageError, match="app_state_mib"):
        commit(store, "new", 2, state_kib=80)
    assert names(store, "new") == ["head.json", "reply-1", "state-1"]

    os.utime(store.directory / "old" / "head.json", (0, time.time() - EVICTABLE_AFTER_S - 1))
    commit(store, "new", 2, state_kib=80)
    assert (names(store, "old"), names(store, "new")) == (["head.json"], ["head.json", "reply-1", "reply-2", "state-2"])


def test_many_runs_stay_within_the_limit(tmp_path):
    store = Store(tmp_path / "app-state", 100 * KIB)
    for number in range(40):
        commit(store, f"run-{number % 8}", number, state_kib=1, reply_kib=15)
        assert sum(path.stat().st_size for path in store.directory.glob("*/*")) <= store.limit_bytes
        assert f"reply-{number}" in names(store, f"run-{number % 8}")
