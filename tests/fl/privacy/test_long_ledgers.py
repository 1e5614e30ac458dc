"""A task reads only the end of a long ledger, in a fork or a pod, and never counts less than the ledger has."""

import os
import shutil
from dataclasses import replace

import pytest

from edge.runner.executors import secagg_files
from fl.errors import RefusedError, StorageError
from fl.link import task_file
from fl.privacy import checkpoints, ledger
from fl.privacy.cost import epsilon_of
from fl.privacy.ledger import FILE, BudgetSpentError, Ledger, NewerLedgerError, note_unprotected
from fl.system.files.hash_chain import decode_line, encode_line
from tests.fl.privacy.test_ledger import append_as_another_release, cheapen, cut, lose, payment, tear
from tests.support.errors import raises_error
from tests.support.rounds.killed import in_child, kill_at

pytestmark = pytest.mark.guarantee

RHO = 2.0**-10
LINES = 300
CHECKPOINT = ".privacy.checkpoint"


def write_ledger(directory, lines=LINES, per_run=100):
    """Write a ledger as an earlier release would, and let a first task read it."""
    directory.mkdir()
    path = directory / FILE
    check = ""
    with path.open("wb") as file:
        for seq in range(lines):
            fields = {"seq": seq, "time": "2026-01-01T00:00:00+00:00", "data": "2026", "run": f"night {seq // per_run}"}
            fields |= {"round": seq, "rho": RHO, "protects": "record", "terms": "aa", "question": f"{seq:064}"}
            line, check = encode_line(fields, check)
            file.write(line)
    path.with_suffix(".head").write_text(f"{lines} {check}")
    os.utime(path, (0, 0))  # so that an edit has another time, however coarse the file system's clock is
    assert_counts(path, lines)
    return path


def assert_counts(path, charges):
    assert Ledger(path).epsilon_spent() == epsilon_of(charges * RHO, 1e-5)


def task(path, number=1):
    own = Ledger(path)
    own.check(payment(number, rho=RHO))
    own.charge(payment(number, rho=RHO))
    own.epsilon_spent()


def in_pod(path, work):
    """Call ``work`` with a pod's copy of a ledger, and return the pod's upload."""
    pod, file = path.parents[1] / "pod", path.parents[1] / "transfer"
    secagg_files.pack(path.parent, file)
    assert file.stat().st_size < 2000
    before = secagg_files.unpack(file, pod)
    work(pod / path.name)
    return file if secagg_files.changed(pod, before, file) else None


def pod_task(path, number=1):
    secagg_files.keep(in_pod(path, lambda copy: task(copy, number)), path.parent)


@pytest.fixture
def path(tmp_path):
    return write_ledger(tmp_path / "site")


@pytest.mark.parametrize("run", [task, pod_task])
def test_a_task_decodes_no_earlier_line(path, monkeypatch, run):
    content = path.read_bytes()
    decoded = set()

    def spy(line, seq, previous):
        decoded.add(seq)
        return decode_line(line, seq, previous)

    monkeypatch.setattr(ledger, "decode_line", spy)
    for number in (1, 2, 3):
        decoded.clear()
        run(path, number)
        assert decoded == {LINES + number - 1}
    assert_counts(path, LINES + 3)
    assert Ledger(path).read().rho == (LINES + 3) * RHO
    assert path.read_bytes().startswith(content)


def test_a_pod_has_the_state_of_a_replay_and_its_limits(path):
    Ledger(path).begin("2999", "new patients")
    note_unprotected(path.parent, "", "plain", "train")
    last = replace(payment(answers=1), turn=2, division="d")
    Ledger(path).charge(last, b"noised")
    assert Ledger(path).stored_answer(last) == b"noised"

    def work(copy):
        assert Ledger(copy).read() == replace(Ledger(path).read(), whole_bytes=0)
        note_unprotected(copy.parent, "", "again", "train")
        for refused in (last, payment(run="next")):
            with pytest.raises(BudgetSpentError):
                Ledger(copy, epsilon=5.0).charge(refused)

    assert in_pod(path, work) is None


def edit_first_line(path):
    with path.open("r+b") as file:
        line = file.readline()
        file.seek(0)
        file.write(line.replace(b"0.0009", b"0.0001"))


def damage_head(path):
    path.with_suffix(".head").write_text("7 abc")


@pytest.mark.parametrize("run", [task, pod_task])
@pytest.mark.parametrize("harm", [lose, cut, tear, cheapen, edit_first_line, damage_head])
def test_a_checkpoint_does_not_hide_damage(path, harm, run):
    harm(path)
    with raises_error(RefusedError, "ledger_damaged"):
        run(path)
    assert in_pod(path, lambda copy: note_unprotected(copy.parent, "", "plain", "train")) is None


def test_damage_without_a_trace_in_the_metadata_lowers_no_count_and_is_found_by_the_owners_read(path, monkeypatch):
    version = checkpoints.fingerprint(path)
    monkeypatch.setattr(checkpoints, "fingerprint", lambda _: version)
    edit_first_line(path)
    assert_counts(path, LINES)
    for read in (Ledger(path).read, Ledger(path).epsilon_spent):
        with raises_error(RefusedError, "ledger_damaged"):
            read()


@pytest.mark.parametrize("fault", ["old", "edited", "empty", "unwritable"])
def test_a_faulty_checkpoint_changes_no_count(path, fault):
    checkpoint = path.with_name(CHECKPOINT)
    old = checkpoint.read_bytes()
    task(path)
    edited = checkpoint.read_bytes().replace(b"0.0976", b"0.0001")
    assert edited != checkpoint.read_bytes()
    checkpoint.unlink()
    if fault == "unwritable":
        checkpoint.mkdir()
    else:
        checkpoint.write_bytes({"old": old, "edited": edited, "empty": b""}[fault])
    task(path, 2)
    assert_counts(path, LINES + 2)


def test_a_ledger_that_is_rolled_back_with_its_checkpoint_is_refused(path, tmp_path):
    backup = shutil.copytree(path.parent, tmp_path / "backup")
    task(path)
    for name in (FILE, CHECKPOINT):
        shutil.copy2(backup / name, path.parent)
    with raises_error(RefusedError, "ledger_damaged"):
        task(path, 2)


def test_the_lines_of_other_releases_count_or_are_refused(path):
    append_as_another_release(path, rho=RHO)
    assert_counts(path, LINES + 1)
    append_as_another_release(path, format=2)
    with pytest.raises(NewerLedgerError):
        task(path)


@pytest.mark.parametrize("run", [task, pod_task])
def test_after_a_crash_at_any_step_a_task_counts_what_the_ledger_has(tmp_path, run):
    for step in range(1, 40):
        path = write_ledger(tmp_path / str(step), 100)

        def site(path=path, step=step):
            kill_at(step)
            run(path)

        child = in_child(site)
        child.join(30)
        charges = path.read_bytes().count(b"\n")
        run(path, 2)
        assert_counts(path, charges + 1)
        assert Ledger(path).read().lines == charges + 1
        if child.exitcode == 0:
            break
    assert 2 < step < 39
    assert charges == 101


@pytest.mark.parametrize(
    ("work", "words"),
    [
        (lambda copy: Ledger(copy).begin("2031", "a new year"), "restores spent budget"),
        (lambda copy: append_as_another_release(copy, rho=-0.1), "restores spent budget"),
        (lambda copy: append_as_another_release(copy, turn="first"), "cannot be read"),
        (lambda copy: copy.write_text("damaged\n"), "entries are missing"),
    ],
)
def test_a_pods_lines_cannot_lower_the_total_or_damage_the_ledger(path, work, words):
    content = path.read_bytes()
    with pytest.raises(StorageError, match=words):
        secagg_files.keep(in_pod(path, work), path.parent)
    assert path.read_bytes() == content


def test_a_pods_lines_are_refused_if_the_ledger_has_changed_meanwhile(path):
    upload = in_pod(path, task)
    Ledger(path).recover(1.0, "restored")
    with pytest.raises(StorageError, match="entries are missing"):
        secagg_files.keep(upload, path.parent)
    assert Ledger(path).read().rho == 1.0


@pytest.mark.parametrize("name", [CHECKPOINT, "privacy.base", FILE, "privacy.head"])
def test_a_pod_cannot_upload_totals_or_replace_the_ledger_that_it_extends(path, name):
    upload = in_pod(path, task)
    writer = task_file.Writer(upload)
    for entry in (*task_file.read(upload), (name, path.read_bytes())):
        writer.add(*entry)
    writer.finish()
    with pytest.raises(StorageError, match="which it may not change"):
        secagg_files.keep(upload, path.parent)
    assert_counts(path, LINES)
