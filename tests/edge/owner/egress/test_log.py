"""The egress log: what an entry states, crashes, full disks, concurrent writers and tampering."""

import hashlib
import json
import os
import resource
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from edge.owner import egress
from edge.owner.egress import entries as builders
from edge.owner.egress import ledger_guard
from edge.owner.egress.acceptance import accept
from edge.owner.egress.reader import Reader
from fl.errors import ConfigError, RefusedError, StorageError
from fl.protocol.release import Release
from fl.system.files.hash_chain import FULL, encode_line
from tests.support.egress import APP, entries, findings, make_home, refuse, request, send

pytestmark = pytest.mark.guarantee

ROOT = Path(__file__).parents[4]


@pytest.fixture
def home(tmp_path):
    return make_home(tmp_path / "site")


def first_file(home):
    return home.egress / "000001.jsonl"


def rewrite(home, change):
    """Change the first file's lines as an editor would, a second after the last entry."""
    path = first_file(home)
    later_ns = path.stat().st_mtime_ns + 10**9
    path.write_bytes(b"".join(change(path.read_bytes().splitlines(keepends=True))))
    os.utime(path, ns=(later_ns, later_ns))


def edit_rows(lines):
    return [*lines[:2], lines[2].replace(b'"rows":800', b'"rows":100'), *lines[3:]]


def edit_head(home):
    path = home.egress / egress.HEAD
    path.write_text(path.read_text().replace('"replies":5', '"replies":4'))


def rechain(lines):
    check, found = "", []
    for line in edit_rows(lines):
        fields = json.loads(line)
        del fields["check"]
        line, check = encode_line(fields, check, FULL)
        found.append(line)
    return found


def test_an_entry_states_who_asked_and_what_left(home):
    release = Release(request="train", protection="noised", columns=("age",), rows=12, epsilon=0.5, epsilon_total=2.0)
    egress.record(home, request(), dataset="", release=release, bytes_sent=99)
    (entry,) = entries(home)
    assert entry.pop("time").endswith("Z")
    del entry["check"]
    assert entry == {
        "seq": 2,
        "event": "reply",
        "outcome": "sent",
        "reply": 1,
        "run": "heart-1",
        "run_id": "7",
        "project": "cardio",
        "submitter": "ada",
        "purpose": "Predict risk",
        "request": "train",
        "app": APP,
        "builtin": True,
        "dataset": "default",
        "columns": ["age"],
        "rows": 12,
        "bytes": 99,
        "protection": "noised",
        "verified": True,
        "epsilon": 0.5,
        "epsilon_total": 2.0,
    }
    assert {path.stat().st_mode & 0o077 for path in (home.egress, *home.egress.iterdir())} == {0}


def test_the_checksums_follow_the_documented_formula(home):
    send(home, 3, purpose="Größe")
    previous = ""
    for line in first_file(home).read_text().splitlines():
        body, _, check = line.rpartition(',"check":"')
        previous = hashlib.sha256(f"{previous}\n{body}}}".encode()).hexdigest()
        assert check == previous + '"}'


def test_what_custom_code_claims_is_never_verified(home):
    send(home, protection="noised", is_builtin=False)
    claimed_refusal = Release(request="train", refusal="too few rows")
    for _ in range(2):
        egress.record(home, request(is_builtin=False), dataset="heart", release=claimed_refusal, bytes_sent=10**6)
    egress.record(home, request(is_builtin=False), dataset="heart", release=None, bytes_sent=9, error="any text")
    logged = entries(home)
    assert [(entry["protection"], entry["verified"]) for entry in logged] == [("unknown", False)] * 4
    assert [entry["outcome"] for entry in logged] == ["sent", "sent", "sent", "error"]
    assert logged[0]["claimed_protection"] == "noised"
    assert list(egress.unprotected_datasets(home)) == ["heart"]


def test_refusals_and_the_runners_own_errors_are_not_unprotected_work(home):
    refuse(home, is_builtin=False)
    custom = request(is_builtin=False)
    egress.record(home, custom, dataset="heart", release=None, bytes_sent=9, error="restarted", is_from_app=False)
    assert [entry["protection"] for entry in entries(home)] == ["none", "none"]
    assert not egress.unprotected_datasets(home)


def test_a_task_cannot_make_an_entry_long_or_invalid(home):
    release = Release(request="a\nb\ud800", columns=("😀" * 5000,) * 5000, rows="many", epsilon=float("nan"))
    egress.record(home, request(is_builtin=False), dataset="", release=release, bytes_sent=1, error="x" * 10**6)
    (entry,) = entries(home)
    assert (entry["request"], entry["rows"], entry["more_columns"], len(entry["error"])) == ("a b ", None, 4000, 2000)
    assert "epsilon" not in entry
    assert findings(home) == []


def test_a_repeated_refusal_is_logged_once_an_hour(home, monkeypatch):
    for _ in range(5):
        refuse(home)
        refuse(home, run="heart-2")
        send(home, run="another")
    refuse(home, "another reason")
    assert [entry["run"] for entry in entries(home) if "refusal" in entry] == ["heart-1", "heart-2", "heart-1"]
    monkeypatch.setattr(builders, "REPEAT_AFTER_S", 0)
    refuse(home)
    assert sum("refusal" in entry for entry in entries(home)) == 4


def test_the_head_may_grow_beyond_one_page_and_shrink_again(home):
    for number in range(25):
        send(home, dataset=f"{number:060d}")
        refuse(home, run=f"a-{number}")
        refuse(home, run=f"b-{number}")
    assert (home.egress / egress.HEAD).stat().st_size > 4096
    egress.record_decision(home, "approved", request().study)
    send(home)
    assert ((home.egress / egress.HEAD).stat().st_size, findings(home)) == (4096, [])


def test_a_refusal_is_logged_again_after_its_run_was_answered(home):
    refuse(home)
    send(home)
    refuse(home)
    assert [entry["outcome"] for entry in entries(home)] == ["refused", "sent", "refused"]


def test_each_version_of_the_policy_is_logged_once(home):
    for text in ("version = 2\n", "version = 2\n", "version = 2\n[data]\nmin_rows = 9\n"):
        home.policy.write_text(text)
        ledger_guard.check(home)
    assert [entry["text"] for entry in entries(home, "policy")] == ["version = 2\n", text]


def test_a_torn_last_line_is_not_a_gap(home):
    send(home, 2)
    with first_file(home).open("ab") as file:
        file.write(b'{"seq":4,"time":"20')
    assert findings(home) == []
    assert [entry["seq"] for entry in Reader(home.egress).backward()] == [3, 2, 1]
    ledger_guard.check(home)
    send(home)
    assert ([entry["reply"] for entry in entries(home)], findings(home)) == ([1, 2, 3], [])


@pytest.mark.parametrize("lost", ["older", "empty", "zeros"])
def test_a_head_that_a_crash_left_behind_catches_up(home, lost):
    send(home, protection="none")
    older = (home.egress / egress.HEAD).read_bytes()
    send(home, 2)
    assert egress.head_position(older) < egress.head_position((home.egress / egress.HEAD).read_bytes())
    (home.egress / egress.HEAD).write_bytes({"older": older, "empty": b"", "zeros": bytes(300)}[lost])
    ledger_guard.check(home)
    assert list(egress.unprotected_datasets(home)) == ["heart"]
    send(home)
    assert ([entry["reply"] for entry in entries(home)], findings(home)) == ([1, 2, 3, 4], [])


def test_a_copy_of_the_directory_is_not_a_gap(home, tmp_path):
    send(home, 3)
    copy = make_home(tmp_path / "copy")
    shutil.copytree(home.egress, copy.egress, copy_function=shutil.copyfile)
    ledger_guard.check(copy)
    send(copy)
    assert findings(copy) == []


def test_appending_does_not_read_the_log(home):
    send(home, 200, purpose="long " * 200)

    def read_bytes():
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    before = read_bytes()
    ledger_guard.check(home)
    send(home)
    assert read_bytes() - before < first_file(home).stat().st_size / 10


DAMAGE = {
    "edited": (edit_rows, "000001.jsonl, line 3: entry 3 was changed"),
    "line removed": (lambda lines: lines[:2] + lines[3:], "000001.jsonl, line 3: entry 3 was changed"),
    "swapped": (lambda lines: [*lines[:2], lines[3], lines[2], *lines[4:]], "000001.jsonl, line 3: entry 3 was"),
    "start removed": (lambda lines: lines[2:], "000001.jsonl, line 1: "),
    "garbage": (lambda lines: [*lines[:2], b"\xff\x00\n", *lines[2:]], "000001.jsonl, line 3: entry 3 was changed"),
    "appended": (lambda lines: [*lines, lines[-1]], "000001.jsonl, line 7: entry 7 was changed"),
    "truncated": (lambda lines: lines[:4], "000001.jsonl is truncated after entry 4 of "),
    "cut in a line": (lambda lines: [*lines[:5], lines[5][:50]], "000001.jsonl is truncated after entry 5 of "),
    "emptied": (lambda lines: [], "000001.jsonl is empty; it ended with entry 6"),
    "rechained": (rechain, "000001.jsonl was rewritten or replaced: entry 6 has another checksum"),
    "deleted": (lambda home: first_file(home).unlink(), "000001.jsonl is missing"),
    "head deleted": (lambda home: (home.egress / egress.HEAD).unlink(), "head.json is missing"),
    "head damaged": (edit_head, "head.json is damaged"),
}


@pytest.mark.parametrize("name", DAMAGE)
def test_damage_is_located_stops_work_and_stays_visible_after_the_owner_accepts_it(home, name):
    send(home, 5)
    change, expected = DAMAGE[name]
    change(home) if name in ("deleted", "head deleted", "head damaged") else rewrite(home, change)
    evidence = first_file(home).read_bytes() if first_file(home).exists() else None
    ((text, is_accepted),) = findings(home)
    assert (text.startswith(expected), is_accepted) == (True, False)

    with pytest.raises(RefusedError, match="egress log has a gap"):
        ledger_guard.check(home)
    refuse(home, ledger_guard.HAS_GAP)
    assert findings(home) == [(text, False)]
    assert text in ledger_guard.alerts(home)[0]

    assert [finding.text for finding in accept(home, "ticket 12")] == [text]
    ledger_guard.check(home)
    send(home)
    assert (findings(home), ledger_guard.alerts(home)) == ([(text, True)], [])
    assert next(Reader(home.egress).backward())["reply"] == 6
    assert (first_file(home).read_bytes() if first_file(home).exists() else None) == evidence


@pytest.mark.parametrize("policy", [None, "[data]\nmin_rows = 5\n"])
def test_without_a_policy_version_a_gap_stops_work_too(tmp_path, policy, caplog):
    home = make_home(tmp_path / "site", policy)
    send(home, 2)
    first_file(home).unlink()
    with pytest.raises(RefusedError, match="has a gap"):
        ledger_guard.check(home)
    assert findings(home) == [("000001.jsonl is missing", False)]
    assert "the egress log has a gap: 000001.jsonl is missing" in caplog.text


def test_an_edit_that_keeps_size_and_time_is_found_by_verification(home):
    send(home, 5)
    status = first_file(home).stat()
    rewrite(home, edit_rows)
    os.utime(first_file(home), ns=(status.st_atime_ns, status.st_mtime_ns))
    send(home)
    ((text, _),) = findings(home)
    assert [entry["seq"] for entry in Reader(home.egress).forward() if "damaged" in entry] == [3]
    accept(home, "a faulty disk")
    send(home)
    assert findings(home) == [(text, True)]


def test_a_file_that_changes_after_it_was_accepted_is_a_new_finding(home):
    send(home, 5)
    rewrite(home, edit_rows)
    accept(home, "a mistake")
    rewrite(home, lambda lines: lines[:-1])
    assert [is_accepted for _, is_accepted in findings(home)] == [False]


def test_accepting_a_gap_does_not_cover_its_repetition(home):
    send(home)
    (home.egress / egress.HEAD).unlink()
    accept(home, "a mistake")
    (home.egress / egress.HEAD).unlink()
    assert [is_accepted for _, is_accepted in findings(home)] == [True, False]


def test_accepting_needs_a_reason_and_a_gap(home):
    send(home)
    with pytest.raises(ConfigError, match="needs a reason"):
        accept(home, " ")
    assert (accept(home, "nothing"), entries(home, "acceptance")) == ([], [])


def test_a_failed_write_leaves_the_log_as_it_was(home):
    send(home, 3)
    before = {path.name: path.read_bytes() for path in home.egress.iterdir()}
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (first_file(home).stat().st_size + 40, limits[1]))
    try:
        with pytest.raises(StorageError, match=r"cannot write the log in .*egress: File too large"):
            send(home)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert {path.name: path.read_bytes() for path in home.egress.iterdir()} == before
    send(home)
    assert (len(entries(home)), findings(home)) == (4, [])


FULL_DISK = """
import json, pathlib, subprocess, sys
from edge.owner.egress import ledger_guard
from fl.errors import StorageError
from tests.support.egress import entries, findings, make_home, send

for pages in range(6):
    disk = pathlib.Path(sys.argv[1], str(pages))
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={(12 + pages) * 4}k", "none", disk], check=True)
    home, sent = make_home(disk / "site"), 0
    (disk / "other").write_bytes(bytes(10 * 4096))
    try:
        while True:
            send(home)
            sent += 1
    except StorageError as err:
        error = err.message
    logged, parts = len(entries(home)), [path.name for path in home.egress.glob(".*")]
    (disk / "other").unlink()
    ledger_guard.check(home)
    send(home)
    print(json.dumps([error, sent, logged, parts, len(entries(home)), findings(home)]))
"""


def test_on_a_full_disk_nothing_is_half_written_and_logging_continues_once_there_is_space(tmp_path):
    if subprocess.run(["unshare", "-rm", "true"], check=False, capture_output=True).returncode:
        pytest.skip("no mount namespaces here")
    command = ["unshare", "-rm", sys.executable, "-c", FULL_DISK, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 0, done.stderr
    results = [json.loads(line) for line in done.stdout.splitlines()]
    for error, sent, *rest in results:
        assert "No space left on device" in error
        assert rest == [sent, [], sent + 1, []]
    assert results[0][1] == 0 < results[-1][1]


def test_two_processes_write_one_chain(home):
    code = "import pathlib, sys; from edge.home import Home; from tests.support.egress import send\n"
    code += "print(flush=True); input(); send(Home(pathlib.Path(sys.argv[1])), 150, run=sys.argv[2])"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    writers = [subprocess.Popen([sys.executable, "-c", code, home.path, name], cwd=ROOT, **pipes) for name in "ab"]
    for writer in writers:
        writer.stdout.readline()
    for writer in writers:
        os.write(writer.stdin.fileno(), b"\n")
    while any(writer.poll() is None for writer in writers):
        assert findings(home) == []  # a reader never sees a state in between
    for writer in writers:
        writer.communicate()
    logged = entries(home)
    assert [entry["reply"] for entry in logged] == list(range(1, 301))
    assert (sum(entry["run"] == "a" for entry in logged), findings(home)) == (150, [])
