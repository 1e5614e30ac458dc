"""The merged log of supervised processes."""

import datetime
import json
import logging
import os
import subprocess
import sys
import threading

import pytest

from fl.errors import ConfigError
from fl.system.logs import log_records, log_stream
from fl.system.logs.log_events import parse
from fl.system.logs.log_stream import CombinedLog

FLOWER = "\x1b[92mINFO \x1b[0m:      Starting Flower SuperLink\n"
ACCESS = '2026-11-26T11:42:11.538Z INFO [uvicorn.access] 127.0.0.1:1 - "POST /v1/x HTTP/1.1" 200\n'


@pytest.fixture
def files(tmp_path):
    return tmp_path / "a.log", tmp_path / "b.log"


def test_new_lines_of_all_components_are_written_as_json(files):
    first, second = files
    first.write_text("INFO before\n")
    lines = []
    combined = CombinedLog(lines.append, as_json=True)
    combined.follow("superlink", first)
    combined.follow("gateway", second)
    with first.open("a") as log:
        log.write(FLOWER + ACCESS)
    second.write_text("2026-01-31 12:03:04,123 ERROR server.x: no\nTraceback (most recent call last):\n  half a li")
    combined.poll()
    with second.open("a") as log:
        log.write("ne\n")
    combined.poll()
    combined.poll()
    found = [json.loads(line) for line in lines]
    assert [(one["part"], one["level"], one["message"]) for one in found] == [
        ("superlink", "info", "Starting Flower SuperLink"),
        ("gateway", "error", "server.x: no"),
    ]
    assert found[1]["error.stack_trace"] == "Traceback (most recent call last):\n  half a line"
    assert all(
        {"ts", "part", "level", "message", "@timestamp", "log.level", "ecs.version"} <= set(one) for one in found
    )


def test_a_truncated_file_is_read_from_the_start(files):
    lines = []
    combined = CombinedLog(lines.append, as_json=False)
    files[0].write_text("x" * 100 + "\n")
    combined.follow("gateway", files[0])
    files[0].write_text("WARNING short\n")
    combined.poll()
    assert lines[0].endswith("gateway             warning: short")


def test_a_failed_request_is_logged():
    assert parse(ACCESS.replace("200", "412"), "info")[0] == "info"
    lines = []
    combined = CombinedLog(lines.append, as_json=False)
    combined.say("hm", level="error")
    assert lines[0].endswith("error: hm")


@pytest.fixture
def followed(tmp_path):
    """A logger that writes to a file, the file, and a function that returns the file's events as JSON."""
    path, lines = tmp_path / "a.log", []
    combined = CombinedLog(lines.append, as_json=True)
    combined.follow("gateway", path)
    logger, handler = logging.Logger("server.x"), log_records.file_handler(path)
    logger.addHandler(handler)

    def events():
        combined.flush()
        return [json.loads(line) for line in lines]

    yield logger, path, events
    handler.close()


def test_run_round_and_site_come_from_the_template_and_from_extra(followed):
    logger, _, events = followed
    logger.info("%d%% of run %s, round %d: site %s", 5, "xray", 3, "lyon", extra={"run_id": 2**64 - 1})
    (event,) = events()
    assert {key: value for key, value in event.items() if key.startswith("fedfleet.")} == {
        "fedfleet.run": "xray",
        "fedfleet.run_id": "18446744073709551615",
        "fedfleet.round": 3,
        "fedfleet.site": "lyon",
    }
    assert (event["message"], event["log.logger"]) == ("server.x: 5% of run xray, round 3: site lyon", "server.x")
    assert datetime.datetime.fromisoformat(event["@timestamp"]).timestamp() == pytest.approx(event["ts"], abs=0.002)
    # Elasticsearch expands dotted keys into objects, so no key may also be a prefix of another.
    assert not [key for key in event if any(other.startswith(f"{key}.") for other in event)]


def test_text_in_a_message_forges_neither_an_event_nor_a_field(followed):
    logger, _, events = followed
    logger.info("%s", '{"site":"a"} x\n2026-01-31 12:03:04,123 ERROR {"site":"b"} server.y: forged')
    (event,) = events()
    assert (event["level"], "fedfleet.site" in event) == ("info", False)


def test_a_logged_exception_is_one_event(followed):
    logger, _, events = followed
    try:
        raise ValueError("first\nERROR second")
    except ValueError:
        logger.exception("round %d failed", 2)
    logger.info("next")
    failure, following = events()
    assert (failure["message"], failure["error.type"]) == ("server.x: round 2 failed", "ValueError")
    assert failure["error.stack_trace"].startswith("Traceback (most recent call last):\n  File ")
    assert failure["error.stack_trace"].endswith("ValueError: first\nERROR second")
    assert following["message"] == "server.x: next"


def test_an_uncaught_exception_with_its_cause_is_one_event(followed):
    _, path, events = followed
    source = "print('INFO before', flush=True)\ntry: 1 / 0\nexcept Exception as err: raise KeyError('k') from err"
    with path.open("ab") as file:
        subprocess.run([sys.executable, "-S", "-c", source], stdout=file, stderr=file, check=False)
    _, event = events()
    assert (event["level"], event["message"], event["error.type"]) == ("error", "KeyError: 'k'", "KeyError")
    assert "ZeroDivisionError" in event["error.stack_trace"]


def test_the_cause_of_every_exit_is_written(files):
    lines = []
    combined = CombinedLog(lines.append, as_json=False)
    combined.follow("link", files[0], skips_repeats=True)
    for exits in (1, 2, 3):
        files[0].write_text("fl: error: the key is open\nfl: hint: chmod 600\n" * exits)
        combined.poll()
        combined.say("link exited with status 2", level="warning")
    assert ["the key is open fl: hint: chmod 600" in line for line in lines] == [True, False] * 3


def test_only_consecutive_repeats_are_skipped(files):
    lines = []
    combined = CombinedLog(lines.append, as_json=True)
    combined.follow("link", files[0], skips_repeats=True)
    files[0].write_text("INFO lost\nINFO lost\nINFO connected\nINFO lost\n")
    combined.poll()
    assert [json.loads(line)["message"] for line in lines] == ["lost", "connected", "lost"]


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_blocked_reader_blocks_no_caller_and_learns_how_many_lines_it_missed(monkeypatch, is_blocking):
    monkeypatch.setattr(log_stream, "MAX_QUEUED_LINES", 10)
    monkeypatch.setattr(log_stream, "FLUSH_WITHIN_S", 60)
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, is_blocking)
    lines = []
    with open(read_fd) as source:
        reader = threading.Thread(target=lambda: lines.extend(source))
        with open(write_fd, "w") as sink, log_stream.open_log(sink, as_json=True) as log:
            for _ in range(500):  # 30 times the pipe's capacity
                log.say("x" * 4000)
            reader.start()
        reader.join()
    messages = [json.loads(line)["message"] for line in lines]
    dropped = sum(int(message.split()[0]) for message in messages if "were dropped" in message)
    assert dropped > 0
    assert dropped + messages.count("x" * 4000) == 500


@pytest.mark.parametrize("state", ["blocked", "closed", "absent"])
def test_an_unusable_stream_does_not_hide_the_exit_status(monkeypatch, state):
    monkeypatch.setattr(log_stream, "FLUSH_WITHIN_S", 0.05)
    read_fd, write_fd = os.pipe()

    def fail(stream):
        with log_stream.open_log(stream, as_json=True, logs_errors=True) as log:
            for _ in range(30):
                log.say("x" * 4000)
            raise ConfigError("no")

    with open(write_fd, "w") as sink:
        with open(read_fd) as source:
            if state == "closed":
                source.close()
            with pytest.raises(SystemExit, match="2"):
                fail(None if state == "absent" else sink)
        for thread in threading.enumerate():
            if thread.name == "log writer":
                thread.join()


def test_the_supervisors_own_exception_is_the_last_event(capsys):
    with pytest.raises(SystemExit, match="1"), log_stream.open_log(sys.stdout, as_json=True, logs_errors=True):
        raise KeyError("k")
    printed = capsys.readouterr()
    assert (json.loads(printed.out)["error.type"], printed.err) == ("KeyError", "")


def test_an_unknown_format_is_refused(monkeypatch):
    monkeypatch.setenv("FEDFLEET_LOG_FORMAT", "ecs")
    with pytest.raises(ConfigError, match="FEDFLEET_LOG_FORMAT is 'ecs', must be text or json"):
        log_stream.requested_format()
