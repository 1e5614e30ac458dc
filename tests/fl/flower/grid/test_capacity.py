"""The centre's capacity checks before a round, and the blob stores of two runs."""

import errno
import os
import shutil

import numpy as np
import pytest

from fl.arrays import ArrayFile, FileArrays, Layout, write_arrays
from fl.errors import RunError, StorageError
from fl.flower.grid import capacity
from fl.flower.grid.files import ServerBlobStore
from fl.journal import live
from fl.system.files.digests import is_intact


@pytest.fixture
def model(tmp_path):
    write_arrays(tmp_path / "model", Layout((("w", (1 << 18,)),)), [np.ones(1 << 18)], durable=False)
    return ArrayFile(tmp_path / "model")


def test_a_round_that_exceeds_the_disk_space_is_refused(model, tmp_path):
    capacity.check_disk(3, model, 2, tmp_path)
    sites = shutil.disk_usage(tmp_path).total >> 20
    with pytest.raises(RunError, match=rf"round 3 needs .* for {sites + 1} files .* disk of {tmp_path} has"):
        capacity.check_disk(3, model, sites, None)


def test_a_round_waits_for_space_and_fails_without_it(model, tmp_path, monkeypatch):
    monkeypatch.setattr(capacity, "_POLL_S", 0.0)
    too_many, marked = shutil.disk_usage(tmp_path).total >> 20, []

    def check():
        marked.append(live.full_since_s(tmp_path) is not None)
        capacity.check_disk(3, model, too_many if len(marked) < 3 else 2, None)

    capacity.await_space(tmp_path, 600.0, check)
    assert (marked, live.full_since_s(tmp_path)) == ([False, True, True], None)
    with pytest.raises(RunError, match="round 3 needs"):
        capacity.await_space(tmp_path, 0.01, lambda: capacity.check_disk(3, model, too_many, None))


def test_an_update_above_the_gateways_limit_names_the_required_value():
    capacity.check_reply_size(1, 2 << 20, 2 << 20)
    with pytest.raises(RunError, match=r"gateway\.reply_mib is 2") as raised:
        capacity.check_reply_size(1, (2 << 20) + 1, 2 << 20)
    assert "set it to 3" in raised.value.hint


def test_of_two_runs_with_the_same_model_one_may_end(model, tmp_path):
    stores = {run: ServerBlobStore() for run in ("7", "8")}
    (digest,) = {store.offer(tmp_path / run, model, ()) for run, store in stores.items()}
    stores["7"].close()
    assert list(tmp_path.glob("*/*")) == [tmp_path / "8" / digest]
    assert is_intact(tmp_path / "8" / digest, digest)


def test_a_journal_on_another_disk_gets_the_same_bytes_or_nothing(model, tmp_path, monkeypatch):
    def failing(number):
        def fail(*arguments):
            raise OSError(number, os.strerror(number))

        return fail

    content, update = model.path.read_bytes(), FileArrays(model.path, "")
    monkeypatch.setattr(os, "rename", failing(errno.EXDEV))
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", failing(errno.ENOSPC))
        with pytest.raises(StorageError, match="No space left"):
            update.move_to(tmp_path / "update")
    assert list(tmp_path.iterdir()) == [model.path]
    update.move_to(tmp_path / "update")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [content]
