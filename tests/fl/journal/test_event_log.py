from __future__ import annotations

import errno
import json
import multiprocessing
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.arrays import ArrayFile
from fl.errors import BusyError, JournalError, StorageError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import EVENTS, Journal, Reader, load_config, load_state, read
from fl.workflows.training import Engine
from tests.support.errors import raises_error
from tests.support.rounds.simulator import SiteSimulator, federation, run_config

pytestmark = pytest.mark.guarantee


def make(directory: Path, rounds: int = 2) -> Path:
    """A whole, completed journal."""
    sites, config = SiteSimulator(federation(3)), run_config(rounds, journal={"keep_models": 9})
    with Journal.create(directory, config.to_dict(), clock=sites.time.clock) as journal:
        Engine(journal, config, sites, create_aggregator(config.strategy)).run()
    return directory


def unfinished(directory: Path) -> Path:
    """A journal whose server was killed after it had asked for the second round."""
    make(directory)
    lines = (directory / EVENTS).read_bytes().splitlines(keepends=True)
    opened = [i for i, line in enumerate(lines) if b'"event":"round_opened"' in line]
    (directory / EVENTS).write_bytes(b"".join(lines[: opened[1] + 1]))
    return directory


def resume(directory: Path, rounds: int = 2) -> bytes:
    sites, config = SiteSimulator(federation(3)), run_config(rounds)
    with Journal(directory, clock=sites.time.clock) as journal:
        Engine(journal, config, sites, create_aggregator(config.strategy)).run()
    with ArrayFile(model_path(directory, rounds)) as file:
        return file.vector_P.tobytes()


def test_what_is_written_is_read_back(tmp_path: Path) -> None:
    records = read(make(tmp_path / "run"))
    assert [record.seq for record in records] == list(range(len(records)))
    assert isinstance(records[0].event, events.RunCreated)
    assert isinstance(records[-1].event, events.RunEnded)


def test_every_event_is_stored_as_json_with_its_name(tmp_path: Path) -> None:
    lines = [json.loads(line) for line in (make(tmp_path / "run") / EVENTS).read_text().splitlines()]
    assert {line["event"] for line in lines} <= set(events.KINDS)
    assert all({"seq", "time", "clock_s", "check"} <= line.keys() for line in lines)


@pytest.fixture(scope="module")
def copied(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Copy one of the journals that are created once per module: ``whole`` or ``unfinished``."""
    home = tmp_path_factory.mktemp("made")
    make(home / "whole")
    unfinished(home / "unfinished")
    return lambda name: Path(shutil.copytree(home / name, tmp_path_factory.mktemp(name) / "run"))


@given(cut=st.integers(min_value=1, max_value=60))
def test_a_torn_tail_is_truncated_and_recorded(copied: Callable[[str], Path], cut: int) -> None:
    directory = copied("unfinished")
    whole = (directory / EVENTS).read_bytes()
    before = len(read(directory))
    (directory / EVENTS).write_bytes(whole[:-cut])
    assert len(read(directory)) == before - 1
    with Journal(directory):
        dropped = read(directory)[-1].event
        assert isinstance(dropped, events.TailDropped)
        assert dropped.line == before
    assert resume(directory) == resume(copied("whole"))


def test_a_bit_flip_in_the_last_line_is_a_torn_tail(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    content = bytearray((directory / EVENTS).read_bytes())
    content[-40] ^= 1
    (directory / EVENTS).write_bytes(content)
    assert resume(directory) == resume(make(tmp_path / "other"))


@given(place=st.integers(min_value=0, max_value=2**32), bit=st.integers(min_value=0, max_value=7))
def test_a_bit_flip_anywhere_else_is_refused_with_its_line(copied: Callable[[str], Path], place: int, bit: int) -> None:
    directory = copied("whole")
    content = bytearray((directory / EVENTS).read_bytes())
    last_line = content[:-1].rfind(b"\n")
    position = place % last_line  # lines contain times, so their lengths differ from run to run
    line = content[:position].count(b"\n") + 1
    content[position] ^= 1 << bit
    (directory / EVENTS).write_bytes(content)
    # A flipped newline joins two lines; a flip in the number of the format is still a damaged line.
    with pytest.raises(JournalError, match=f"line {line} is damaged|of format"):
        Journal(directory)


def test_a_line_that_was_removed_is_noticed(tmp_path: Path) -> None:
    directory = make(tmp_path / "run")
    lines = (directory / EVENTS).read_bytes().splitlines(keepends=True)
    (directory / EVENTS).write_bytes(b"".join(lines[:3] + lines[4:]))
    with raises_error(JournalError, "journal_damaged", values=[4]):
        Journal(directory)


def test_a_journal_of_a_newer_format_is_refused_with_the_version_to_install(tmp_path: Path) -> None:
    directory = make(tmp_path / "run")
    lines = (directory / EVENTS).read_text().splitlines(keepends=True)
    first = json.loads(lines[0]) | {"format": 9, "fedfleet": "7.0"}
    (directory / EVENTS).write_text(json.dumps(first) + "\n" + "".join(lines[1:]))
    with raises_error(JournalError, "newer_format", values=[9]) as caught:
        read(directory)
    assert caught.value.hint == "install fedfleet 7.0 or newer"


def _hold(directory: Path, held: multiprocessing.synchronize.Event, done: multiprocessing.synchronize.Event) -> None:
    with Journal(directory):
        held.set()
        done.wait(30)


def test_two_writers_on_one_journal_are_refused(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    context = multiprocessing.get_context("fork")
    held, done = context.Event(), context.Event()
    writer = context.Process(target=_hold, args=(directory, held, done))
    writer.start()
    try:
        assert held.wait(30)
        with pytest.raises(BusyError, match=f"held by process {writer.pid}"):
            Journal(directory)
        assert read(directory)  # readers are welcome
    finally:
        done.set()
        writer.join(30)
    Journal(directory).close()


def test_a_stale_lock_file_does_not_block_a_writer(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    (directory / "lock").write_text("999999\n")
    with Journal(directory) as journal:
        assert journal.state.committed_rounds == 1


def test_a_directory_that_is_no_journal_is_refused(tmp_path: Path) -> None:
    with raises_error(JournalError, "not_a_journal"):
        Journal(tmp_path)
    with raises_error(JournalError, "not_a_journal"):
        read(tmp_path)


def test_a_new_run_does_not_write_over_something(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    with raises_error(JournalError, "not_empty"):
        Journal.create(tmp_path, run_config().to_dict())
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


def test_a_configuration_that_was_changed_after_the_start_is_refused(tmp_path: Path) -> None:
    directory = make(tmp_path / "run")
    path = directory / "config.json"
    assert load_config(directory)["run"]["seed"] == 5
    path.write_text(path.read_text().replace('"seed": 5', '"seed": 6'))
    with raises_error(JournalError, "config_changed"):
        load_config(directory)


def test_a_damaged_checkpoint_is_refused_by_name(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    path = model_path(directory, 1)
    content = bytearray(path.read_bytes())
    content[-1] ^= 16
    path.write_bytes(content)
    with pytest.raises(JournalError, match=f"the checkpoint {path} is damaged: its digest") as caught:
        resume(directory)
    assert str(model_path(directory, 0)) in str(caught.value.hint)


def test_a_missing_checkpoint_is_refused_by_name(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    model_path(directory, 1).unlink()
    with pytest.raises(JournalError, match=r"model\.safetensors is damaged: it is missing"):
        resume(directory)


def test_a_damaged_update_is_asked_for_again_and_the_model_is_the_same(tmp_path: Path) -> None:
    whole = resume(make(tmp_path / "whole"))
    directory = tmp_path / "run"
    sites, config = SiteSimulator(federation(3)), run_config(2, journal={"keep_updates": True})
    with Journal.create(directory, config.to_dict(), clock=sites.time.clock) as journal:
        Engine(journal, config, sites, create_aggregator(config.strategy)).run()
    lines = (directory / EVENTS).read_bytes().splitlines(keepends=True)
    closed = [i for i, line in enumerate(lines) if b'"event":"round_closed"' in line]
    (directory / EVENTS).write_bytes(b"".join(lines[: closed[1] + 1]))
    path = directory / "rounds/0002/update-site-2.safetensors"
    content = bytearray(path.read_bytes())
    content[-3] ^= 4
    path.write_bytes(content)
    sites = SiteSimulator(federation(3))
    with Journal(directory, clock=sites.time.clock) as journal:
        Engine(journal, config, sites, create_aggregator(config.strategy)).run()
    assert [name for name, site in sites.sites.items() if site.asked] == ["site-2"]
    with ArrayFile(model_path(directory, 2)) as file:
        assert file.vector_P.tobytes() == whole


def test_a_reader_sees_new_lines_as_they_come(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    reader = Reader(directory)
    seen = len(reader.more())
    assert reader.more() == []
    with Journal(directory) as journal:
        journal.append(events.RunStarted(pid=1, host="here"))
        (record,) = reader.more()
    assert record.seq == seen


def test_the_state_of_a_run_that_is_being_written_can_be_read(tmp_path: Path) -> None:
    state = load_state(unfinished(tmp_path / "run"))
    assert state.status == "running"
    assert state.committed_rounds == 1
    assert state.rounds[2].current


def evaluation_of(site: int) -> events.EvaluationLanded:
    return events.EvaluationLanded(round=2, site=f"site-{site}", num_examples=1, metrics={"loss": 1.0}, waited_s=0.0)


def test_deferred_events_are_written_in_order_after_their_files_with_one_sync(copied, monkeypatch) -> None:
    directory, synced = copied("unfinished"), []
    before = len(read(directory))
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(Path(os.readlink(f"/proc/self/fd/{fd}")).name))
    with Journal(directory) as journal:
        journal.defer_sync(directory / "config.json")
        for site in range(20):
            journal.defer(evaluation_of(site))
        assert (len(read(directory)), synced) == (before, [])
        journal.append(events.RunEnded(status="stopped", reason=""))
    assert synced == ["config.json", "run", EVENTS, EVENTS]
    assert [record.event for record in read(directory)[before:-1]] == list(map(evaluation_of, range(20)))


def test_a_group_commit_that_fails_can_be_repeated(copied, monkeypatch) -> None:
    def full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    directory = copied("unfinished")
    before = read(directory)
    with Journal(directory) as journal:
        journal.defer(evaluation_of(1))
        with monkeypatch.context() as disk:
            disk.setattr(os, "fsync", full)
            with pytest.raises(StorageError):
                journal.flush()
        assert read(directory) == before
    assert [record.event for record in read(directory)[len(before) :]] == [evaluation_of(1)]


@pytest.mark.parametrize("is_last", [True, False])
def test_unwritten_blocks_are_a_torn_tail_only_in_the_last_group_commit(copied, is_last) -> None:
    directory = copied("unfinished")
    before, start = read(directory), (directory / EVENTS).stat().st_size
    with Journal(directory) as journal:
        for site in range(20):
            journal.defer(evaluation_of(site))
        if not is_last:
            journal.append(events.RunEnded(status="stopped", reason=""))
    with (directory / EVENTS).open("r+b") as file:
        file.seek(start + 10)
        file.write(bytes(512))
    if is_last:
        assert read(directory) == before
        assert resume(directory) == resume(copied("unfinished"))
    else:
        with pytest.raises(JournalError, match=f"line {len(before) + 1} is damaged"):
            read(directory)


def test_a_reader_skips_no_line_after_an_invalid_one(tmp_path: Path) -> None:
    directory = unfinished(tmp_path / "run")
    with Journal(directory) as journal:
        journal.append(events.ThresholdChosen(round=1, cause=None))
    reader = Reader(directory)
    for _ in range(2):
        with pytest.raises(JournalError, match=r"line \d+ is invalid"):
            reader.more()
