"""The privacy ledger: charged before anything is sent, once per answer, and never beyond the owner's budget."""

from __future__ import annotations

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from fl.errors import ConfigError, RefusedError
from fl.privacy.cost import epsilon_of, rho_of
from fl.privacy.ledger import (
    BudgetSpentError,
    Charge,
    Ledger,
    NewerLedgerError,
    is_ledger_file,
    ledger_path,
    ledger_paths,
    note_unprotected,
)
from fl.system.files.hash_chain import encode_line
from tests.support.errors import raises_error
from tests.support.rounds.killed import in_child, kill_at

pytestmark = pytest.mark.guarantee

RHO = rho_of(4.0, 1e-5)


def payment(round=1, run="digits", attempt=1, answers=4, rho=None, terms="aa", question=None):
    return Charge(
        run=run,
        round=round,
        attempt=attempt,
        rho=rho or RHO / answers,
        answers=answers,
        terms=terms,
        question=question or f"{run} {round} {attempt}",
    )


@pytest.fixture
def path(tmp_path):
    return tmp_path / "privacy.jsonl"


def test_charges_add_up_over_rounds_and_runs(path):
    for run in ("one", "two"):
        for number in range(1, 5):
            Ledger(path).charge(payment(number, run))
    book = Ledger(path).read()
    assert [(run.run, run.answers) for run in book.runs.values()] == [("one", 4), ("two", 4)]
    assert epsilon_of(book.rho, 1e-5) == pytest.approx(5.96, abs=0.01)
    assert path.stat().st_mode & 0o077 == 0


def test_a_run_that_exceeds_the_budget_is_refused_before_its_first_answer(path):
    ledger = Ledger(path, epsilon=5.0)
    for number in range(1, 5):
        ledger.charge(payment(number))
    for ask in (ledger.check, ledger.charge):
        with pytest.raises(
            BudgetSpentError, match=r"privacy.epsilon = 5, of which 4.00 is spent; this run would raise that to 5.96"
        ):
            ask(payment(1, "another"))
    assert list(ledger.read().runs) == ["digits"]


def test_a_budget_that_other_runs_have_spent_ends_a_run_half_way(path):
    Ledger(path, epsilon=5.0).charge(payment(1, "slow"))
    for number in range(1, 5):
        Ledger(path).charge(payment(number, "other"))  # for a while the owner sets no limit
    with pytest.raises(BudgetSpentError, match="another answer would raise that to"):
        Ledger(path, epsilon=4.5).charge(payment(2, "slow"))


def test_a_run_gets_no_more_answers_than_its_terms_allow(path):
    for attempt in range(1, 5):
        Ledger(path).charge(payment(1, attempt=attempt))
    with raises_error(RefusedError, "answers_spent", values=[4]):
        Ledger(path).charge(payment(2))


def test_a_run_keeps_its_terms(path):
    Ledger(path).charge(payment(1))
    with raises_error(RefusedError, "privacy_changed"):
        Ledger(path).charge(payment(2, terms="bb"))


def test_a_repeated_request_gets_the_same_bytes_and_is_charged_once(path):
    ledger = Ledger(path)
    assert ledger.stored_answer(payment(1)) is None
    assert ledger.charge(payment(1), b"noised\n\0") == b"noised\n\0"
    assert ledger.stored_answer(payment(1)) == b"noised\n\0"
    assert ledger.charge(payment(1), b"noised again") == b"noised\n\0"
    assert ledger.read().runs["digits"].answers == 1
    assert ledger.charge(payment(2), b"next") == b"next"
    assert ledger.stored_answer(payment(1)) is None


def test_an_answer_that_was_changed_on_disk_is_not_resent(path, tmp_path):
    Ledger(path).charge(payment(1), b"noised")
    (kept,) = (tmp_path / "privacy-answers").iterdir()
    kept.write_bytes(kept.read_bytes() + b"!")
    assert Ledger(path).stored_answer(payment(1)) is None
    assert Ledger(path).charge(payment(1), b"again") == b"again"
    assert Ledger(path).read().runs["digits"].answers == 2


def test_only_the_newest_runs_keep_an_answer(path, tmp_path):
    for number in range(12):
        Ledger(path).charge(payment(1, f"run {number}"), b"noised")
    assert len(list((tmp_path / "privacy-answers").iterdir())) == 8
    assert Ledger(path).stored_answer(payment(1, "run 11")) == b"noised"


def lose(path):
    path.unlink()


def cut(path):
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-1]))


def tear(path):
    path.write_bytes(path.read_bytes()[:-9])


def cheapen(path):
    path.write_text(path.read_text().replace('"round":1', '"round":7'))


@pytest.mark.parametrize("harm", [lose, cut, tear, cheapen])
def test_a_damaged_ledger_refuses_charges_until_the_owner_resets_it(path, harm):
    for number in (1, 2, 3):
        Ledger(path).charge(payment(number))
    harm(path)
    with raises_error(RefusedError, "ledger_damaged") as refused:
        Ledger(path).charge(payment(4))
    assert "fl site privacy new" in refused.value.hint
    Ledger(path).begin("2999", "restored from nothing")
    Ledger(path).charge(payment(4))
    assert Ledger(path).read().data == "2999"
    assert len(list(path.parent.glob("privacy-2*.jsonl"))) == (harm is not lose)


def test_a_new_data_set_has_a_fresh_budget_and_old_charges_stay(path):
    Ledger(path).charge(payment(1))
    Ledger(path).begin("2999", "another year's patients")
    book = Ledger(path).read()
    assert (book.data, book.rho, len(book.names)) == ("2999", 0, 2)
    assert '"rho"' in path.read_text()
    with raises_error(ConfigError, "duplicate", values=[2999]):
        Ledger(path).begin("2999", "again")
    with raises_error(ConfigError, "reason_missing"):
        Ledger(path).begin("3000", " ")


def test_after_a_crash_at_any_step_every_sent_answer_is_charged(path, tmp_path):
    """Killed before each durable step, including a half-written line; then the same request is repeated."""
    left = tmp_path / "left"
    for step in range(1, 40):
        folder = tmp_path / str(step)
        folder.mkdir()
        path, left = folder / "privacy.jsonl", folder / "left"
        Ledger(path).charge(payment(1), b"first")

        def site(path=path, left=left, step=step):
            kill_at(step)
            with left.open("ab", buffering=0) as line:
                line.write(Ledger(path).charge(payment(2), b"second") + b"\n")

        child = in_child(site)
        child.join(30)
        is_over = child.exitcode == 0
        assert is_over or child.exitcode == -signal.SIGKILL
        sent = left.read_bytes().splitlines() if left.exists() else []
        charged = Ledger(path).read().runs["digits"].answers
        assert charged - 1 >= len(sent)
        again = Ledger(path).charge(payment(2), b"noised again")
        assert {*sent, again} in ({b"second"}, {b"noised again"})
        assert Ledger(path).read().runs["digits"].answers == 2
        if is_over:
            break
    assert 5 < step < 39


def test_concurrent_runs_cannot_overspend(path):
    names = ("one", "two", "three")
    for name in names:  # a run that starts late would be refused as a whole, and would not compete
        Ledger(path, epsilon=5.0).charge(payment(1, name, answers=40))

    def run(name):
        try:
            for number in range(2, 41):
                Ledger(path, epsilon=5.0).charge(payment(number, name, answers=40))
        except BudgetSpentError:
            pass

    with ThreadPoolExecutor(3) as pool:  # a file lock, so threads wait for it as processes do
        list(pool.map(run, names))
    book = Ledger(path).read()
    assert 4.0 < epsilon_of(book.rho, 1e-5) <= 5.0


def test_a_charge_of_zero_is_a_programming_error():
    with pytest.raises(ValueError, match="invalid charge"):
        replace(payment(), rho=0.0)


def append_as_another_release(path, **more):
    book = Ledger(path).read()
    fields = {"seq": book.lines, "time": "2026-01-01T00:00:00+00:00", "data": book.data or "2026", "run": "other"}
    fields |= {"rho": 0.25, "protects": "record", "terms": "aa", "question": str(book.lines), **more}
    line, check = encode_line(fields, book.check)
    with path.open("ab") as file:
        file.write(line)
    path.with_suffix(".head").write_text(f"{book.lines + 1} {check}")


def test_lines_with_and_without_a_format_number_share_one_chain(path):
    append_as_another_release(path)
    Ledger(path).charge(payment(rho=0.125))
    append_as_another_release(path)
    assert [json.loads(line).get("format") for line in path.read_text().splitlines()] == [None, 1, None]
    assert Ledger(path).read().rho == 0.625


def test_a_newer_format_is_refused_and_never_replaced(path):
    Ledger(path).charge(payment())
    append_as_another_release(path, format=2)
    before, ledger = path.read_bytes(), Ledger(path)
    for action in (ledger.read, lambda: ledger.charge(payment(2)), lambda: ledger.begin("new", "new patients")):
        with pytest.raises(NewerLedgerError, match=r"line 2 of privacy\.jsonl has format 2, but .* reads up to 1"):
            action()
    assert path.read_bytes() == before


def test_each_budget_has_its_own_ledger_and_keeps_its_stored_answers(tmp_path):
    common, heart = (Ledger(ledger_path(tmp_path, budget)) for budget in ("", "heart"))
    common.charge(payment(), b"common")
    for number in range(12):
        heart.charge(payment(run=f"run {number}"), b"heart")
    common.charge(payment(run="other"), b"common")
    assert (len(common.read().runs), len(heart.read().runs)) == (2, 12)
    assert (common.stored_answer(payment()), heart.stored_answer(payment(run="run 11"))) == (b"common", b"heart")
    assert len(list((tmp_path / "privacy-answers").iterdir())) == 2 + 8
    assert ledger_paths(tmp_path) == {"": tmp_path / "privacy.jsonl", "heart": tmp_path / "privacy.heart.jsonl"}


def test_a_damaged_ledger_that_was_set_aside_is_not_taken_for_a_budget(tmp_path):
    heart = Ledger(ledger_path(tmp_path, "heart"))
    heart.charge(payment())
    heart.path.write_text("damaged\nlines\n")
    heart.begin("2999", "new patients")
    assert len(list(tmp_path.glob("*.jsonl"))) == 2
    assert sorted(filter(is_ledger_file, (path.name for path in tmp_path.iterdir()))) == [
        "privacy.heart.head",
        "privacy.heart.jsonl",
    ]


@pytest.mark.parametrize("budget", ["../up", "a.b", "Heart", "x" * 64])
def test_a_budgets_name_cannot_choose_another_file(tmp_path, budget):
    with raises_error(ConfigError, "invalid_name"):
        ledger_path(tmp_path, budget)


def test_unprotected_work_is_recorded_once_costs_nothing_and_ends_with_its_data_set(path):
    for run in ("first", 'second "because":', "third"):
        note_unprotected(path.parent, "", run, "train")
    Ledger(path).charge(payment())
    note_unprotected(path.parent, "", "fourth", "train")
    state = Ledger(path).read()
    assert ([work.run for work in state.unprotected], state.lines, state.rho) == (["first"], 2, RHO / 4)
    Ledger(path).begin("next", "new patients")
    assert Ledger(path).read().unprotected == []
    note_unprotected(path.parent, "", "fifth", "train")
    assert [work.run for work in Ledger(path).read().unprotected] == ["fifth"]


def test_unprotected_work_is_recorded_again_if_a_crash_tore_its_line(path):
    note_unprotected(path.parent, "", "first", "train")
    path.write_bytes(path.read_bytes()[:-5])
    path.with_suffix(".head").unlink()
    note_unprotected(path.parent, "", "second", "train")
    assert [work.run for work in Ledger(path).read().unprotected] == ["second"]


def test_a_damaged_ledger_does_not_block_work_without_noise_and_stays_damaged(path):
    Ledger(path).charge(payment())
    path.unlink()
    note_unprotected(path.parent, "", "plain", "train")
    with raises_error(RefusedError, "ledger_damaged"):
        Ledger(path).read()


@pytest.mark.parametrize("unit", ["record", "site"])
def test_recovery_raises_the_total_even_beyond_the_budget_and_never_lowers_it(path, unit):
    ledger = Ledger(path, epsilon=5.0, unit=unit)
    ledger.charge(payment(answers=1))
    for _ in range(2):
        ledger.recover(2 * RHO, "restored from a backup")
    ledger.recover(RHO / 2, "a lower estimate")
    assert ledger.epsilon_spent() == pytest.approx(5.96, abs=0.01)
    with pytest.raises(BudgetSpentError):
        ledger.check(payment(run="next", rho=1e-6))
