"""The log of a run's ServerApp: bounded, ordered, and readable from any position."""

import subprocess
import sys

from fl.flower.output_capture import OutputCapture
from fl.journal import run_log
from fl.system.files import state_directory
from fl.system.logs import log_rotation


def read(journal, after_us=0):
    return run_log.read(log_rotation.files(run_log.path_of(journal)), after_us)


def test_a_follower_gets_each_line_once_while_the_log_is_rotated_and_stays_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(run_log, "DEFAULT_MAX_BYTES", 1000)
    monkeypatch.setattr(run_log, "_BLOCK_BYTES", 50)
    writer, followed = run_log.Writer(tmp_path), []
    for start in range(0, 300, 15):
        for number in range(start, start + 15):
            writer.append([f"line {number}"])
        followed += read(tmp_path, followed[-1].at_us if followed else 0)
    writer.close()
    assert [line.text for line in followed] == [f"line {number}" for number in range(300)]
    assert sum(path.stat().st_size for path in (tmp_path / "logs").iterdir()) < 2100
    assert len(kept := read(tmp_path)) > 25
    assert kept == followed[-len(kept) :]


def test_lines_stay_in_order_after_a_torn_write_and_a_clock_that_was_set_back(tmp_path):
    (log := run_log.path_of(tmp_path)).parent.mkdir()
    log.write_bytes(b"2099-01-01T00:00:00.000000Z early\n2099-01-0")
    writer = run_log.Writer(tmp_path)
    writer.append(["late", "x" * (run_log.MAX_LINE_CHARS + 1)])
    writer.close()
    lines = read(tmp_path)
    assert [line.text for line in lines] == ["early", "late", "x" * run_log.MAX_LINE_CHARS, "x"]
    assert lines[1].stamped == "2099-01-01T00:00:00.000001Z late"


def test_output_is_kept_until_the_run_is_known_and_has_no_path_of_the_state_directory(tmp_path, monkeypatch):
    monkeypatch.setenv(state_directory.ENV_VAR, str(tmp_path))
    capture, path = OutputCapture(), str(tmp_path)
    uploaded = capture.write("starting\nin " + path[:5]) + capture.write(path[5:] + "/runs\n")
    capture.find_journal = lambda: tmp_path
    uploaded += capture.write("no line break") + capture.flush()
    assert uploaded == "starting\nin $STATE_DIR/runs\nno line break\n"
    assert [line.text for line in read(tmp_path)] == uploaded.splitlines()


def test_a_log_is_being_written_until_its_process_exits(tmp_path):
    hold = "import os, sys; os.lockf(os.open(sys.argv[1], os.O_RDWR), os.F_LOCK, 0); print(flush=True); input()"
    run_log.Writer(tmp_path).close()
    argv = [sys.executable, "-S", "-c", hold, tmp_path / run_log.DIRECTORY / run_log.LOCK]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        assert run_log.is_being_written(tmp_path)
        writer.communicate(b"\n")
    assert not run_log.is_being_written(tmp_path)
