"""Logs are rotated by size while other processes write and read them."""

import errno
import os
import shutil

import pytest

from fl.errors import ConfigError
from fl.system.logs import log_rotation, log_stream
from fl.system.logs.log_rotation import Rotation
from fl.system.processes import supervision


@pytest.fixture
def log(tmp_path):
    return tmp_path / "child.log"


def contents(log):
    return [path.read_text() for path in log_rotation.files(log)]


def test_an_inherited_file_continues_at_the_start_and_only_the_newest_backups_are_kept(log):
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for text in (b"one\n", b"two\n", b"three\n", b"four\n", b"5\n"):
        os.write(descriptor, text)
        Rotation(3, backups=3).apply(log)
    assert contents(log) == ["5\n", "four\n", "three\n", "two\n"]
    os.write(descriptor, b"six\n")
    os.close(descriptor)
    Rotation(3, backups=1).apply(log)
    assert contents(log) == ["", "5\nsix\n"]


def test_on_a_full_disk_a_log_is_truncated_without_an_error(log, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    log.write_text("too long\n")
    monkeypatch.setattr(shutil, "copyfileobj", fail)
    Rotation(3).apply(log)
    assert {path.name: path.read_text() for path in log.parent.iterdir()} == {log.name: ""}


def test_the_combined_log_and_crash_reports_continue_across_a_rotation(log, monkeypatch):
    monkeypatch.setattr(log_stream, "MAX_READ_BYTES", 20)
    lines = []
    combined = log_stream.CombinedLog(lines.append, as_json=False)
    combined.follow("child", log)
    with log.open("a", buffering=1) as file:
        for batch in range(3):
            file.writelines(f"INFO {batch}.{number}\n" for number in range(5))
            combined.poll()
            Rotation(30).apply(log)
            assert supervision.last_lines(log, 1) == f"INFO {batch}.4"
            file.write("INFO next\n")
            for _ in range(4):
                combined.poll()
    expected = [word for batch in range(3) for word in (*(f"{batch}.{number}" for number in range(5)), "next")]
    assert [line.split()[-1] for line in lines] == expected


@pytest.mark.parametrize("variable", [log_rotation.SIZE_ENV_VAR, log_rotation.BACKUPS_ENV_VAR])
@pytest.mark.parametrize("value", ["0", "-1", "1.5", "32M", "99999"])
def test_an_invalid_bound_is_refused_before_any_process_starts(monkeypatch, variable, value):
    monkeypatch.setenv(variable, value)
    with pytest.raises(ConfigError, match=f"{variable} is '{value}', must be a whole number from 1 to"):
        supervision.Group()


def test_the_bounds_come_from_the_environment(monkeypatch):
    assert Rotation.from_environment(log_rotation.SIZE_ENV_VAR, 7) == Rotation(7, 1)
    monkeypatch.setenv(log_rotation.SIZE_ENV_VAR, "2")
    monkeypatch.setenv(log_rotation.BACKUPS_ENV_VAR, "5")
    assert Rotation.from_environment(log_rotation.SIZE_ENV_VAR, 7) == Rotation(2 * 1024 * 1024, 5)
