"""A site detects a privacy ledger that was rolled back, with the egress log and the centre as witnesses."""

import json
import shutil

import pytest

from edge.owner import egress
from edge.owner.egress import ledger_guard, spending
from edge.owner.egress.acceptance import accept
from edge.reports.privacy_budget import budget_summary
from fl.errors import ConfigError, NotNowError
from fl.link import marks
from tests.support.egress import charge, entries, findings, make_home, refuse, send, send_private
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee


@pytest.fixture
def home(tmp_path):
    return make_home(tmp_path / "site")


def back_up(directory):
    """Copy a directory, and return a function that restores the copy."""
    copy = directory.with_name(f"{directory.name}-{len(list(directory.parent.iterdir()))}")
    shutil.copytree(directory, copy)

    def restore():
        shutil.rmtree(directory)
        shutil.copytree(copy, directory)

    return restore


def kept(home):
    return json.dumps(ledger_guard.marks_for_centre(home))


def assert_stopped(home):
    with raises_error(NotNowError, "ledger_rolled_back"):
        ledger_guard.check(home)


@pytest.mark.parametrize(("budget", "charges_before"), [("", 0), ("", 2), ("children", 2)])
def test_a_restored_ledger_stops_work_until_the_owner_decides(home, budget, charges_before):
    send_private(home, charges_before, budget=budget)
    restore = back_up(home.secagg)
    send_private(home, 4 - charges_before, budget=budget)
    restore()
    found = ledger_guard.rollback(home)
    assert (found.is_behind, found.epsilons) == (True, {budget: 2.0})
    for _ in range(2):
        assert_stopped(home)
        refuse(home, ledger_guard.ROLLED_BACK)
    assert len(entries(home, "rollback")) == 1
    assert "fl site privacy recover" in ledger_guard.alerts(home)[0]

    with raises_error(ConfigError, "reason_missing"):
        ledger_guard.resolve(home, "")
    ledger_guard.resolve(home, "restored from Monday's backup")
    ledger_guard.check(home)
    assert entries(home, "recovery")[0]["reason"] == "restored from Monday's backup"
    send_private(home, budget=budget)
    assert ledger_guard.marks_for_centre(home)["charges"] == "5"
    restore()
    assert_stopped(home)


def test_a_ledger_that_has_caught_up_with_other_charges_is_still_detected(home):
    send_private(home)
    restore = back_up(home.secagg)
    send_private(home)
    restore()
    charge(home, run="another")
    send_private(home, 3)
    assert_stopped(home)


def test_the_owner_sees_that_the_newer_ledger_is_back(home):
    old = back_up(home.secagg)
    send_private(home, 2)
    new = back_up(home.secagg)
    old()
    assert_stopped(home)
    new()
    assert not ledger_guard.rollback(home).is_behind
    assert_stopped(home)


def test_a_rollback_also_stops_a_site_whose_policy_has_no_version(tmp_path):
    home = make_home(tmp_path / "site", "[privacy]\nepsilon = 5.0\n")
    restore = back_up(home.secagg)
    send_private(home, 2)
    restore()
    assert_stopped(home)
    assert "no privacy bound holds" in ledger_guard.alerts(home)[0]


def test_a_crash_between_a_charge_and_its_entry_is_no_rollback(home):
    send_private(home)
    charge(home)
    with (home.secagg / "privacy.jsonl").open("ab") as file:
        file.write(b'{"seq":2,"rho":\n')
    ledger_guard.check(home)
    ledger_guard.compare_with_centre(home, kept(home))
    send(home, protection="none")
    send_private(home)
    ledger_guard.check(home)
    assert ledger_guard.alerts(home) == []


@pytest.mark.parametrize("loss", ["restored", "new"])
def test_the_centre_reveals_a_restored_or_new_state_directory(home, tmp_path, loss):
    send_private(home)
    restore = back_up(home.path)
    send_private(home, 2)
    at_centre = kept(home)
    restore()
    site = home if loss == "restored" else make_home(tmp_path / "new")
    ledger_guard.check(site)
    for _ in range(2):
        ledger_guard.compare_with_centre(site, at_centre)
    assert_stopped(site)
    found = ledger_guard.rollback(site)
    assert ("the centre knows of 3 charged replies" in found.message, found.is_behind) == (True, True)
    ((gap, _),) = findings(site)
    assert gap.startswith("the centre knows of 3 replies")

    ledger_guard.resolve(site, "the disk failed")
    accept(site, "the disk failed")
    ledger_guard.compare_with_centre(site, at_centre)
    ledger_guard.check(site)
    send_private(site)
    ledger_guard.compare_with_centre(site, at_centre)
    assert ledger_guard.alerts(site) == []
    assert [marks.decode(mark)[0] for mark in ledger_guard.marks_for_centre(site).values()] == [4, 4, 4]


def test_work_without_noise_is_not_forgotten_with_the_state_directory(home, tmp_path):
    send(home)
    new = make_home(tmp_path / "new")
    for _ in range(2):
        ledger_guard.compare_with_centre(new, kept(home))
        accept(new, "a new machine")
    assert (len(entries(new, "gap")), list(egress.unprotected_datasets(new))) == (1, ["*"])
    assert budget_summary(new).why_unbounded


def test_a_deleted_log_next_to_an_intact_ledger_is_a_gap_but_no_rollback(home):
    send_private(home, 2)
    at_centre = kept(home)
    shutil.rmtree(home.egress)
    ledger_guard.compare_with_centre(home, at_centre)
    assert ledger_guard.rollback(home) is None
    with raises_error(NotNowError, "egress_log_gap"):
        ledger_guard.check(home)


def test_a_centre_that_was_restored_from_any_backup_causes_no_alarm(home):
    backups = ["", "{}"]
    for number in range(12):
        send_private(home, purpose="long " * 40 * (number % 4))
        backups.append(kept(home))
        for other in range(number % 3):
            refuse(home, f"reason {other}")
    for at_centre in backups:
        ledger_guard.compare_with_centre(home, at_centre)
    assert (ledger_guard.alerts(home), findings(home)) == ([], [])


@pytest.mark.parametrize("replies", [2, 5])
def test_the_centre_reveals_a_log_that_was_replaced_together_with_its_head(home, tmp_path, replies):
    send(home, 2)
    other = make_home(tmp_path / "other")
    send(other, replies)
    ledger_guard.compare_with_centre(other, kept(home))
    assert findings(other)[0][0].startswith("reply 2 has another checksum than the centre knows")


def test_false_marks_stop_work_but_change_no_ledger_and_do_not_fill_the_log(home):
    send_private(home)
    ledger = (home.secagg / "privacy.jsonl").read_bytes()
    for text in ("[", "[]", '{"charges": -1}', '{"charges": "1e9", "replies": "9\\n"}', "[" * 10**5):
        ledger_guard.compare_with_centre(home, text)
    ledger_guard.check(home)
    before = len(entries(home, None))
    for count in range(100, 120):
        ledger_guard.compare_with_centre(home, json.dumps({"charges": str(count), "replies": f"{count}:ab"}))
    assert_stopped(home)
    assert (len(entries(home, None)), (home.secagg / "privacy.jsonl").read_bytes()) == (before + 2, ledger)


def test_the_marks_reveal_only_the_number_and_cost_of_the_replies_that_the_centre_received(tmp_path):
    first, second = make_home(tmp_path / "a"), make_home(tmp_path / "b")
    for home in (first, second):
        send_private(home, budget="children")
        refuse(home)
        send_private(home)
        send(home)
    found = ledger_guard.marks_for_centre(first)
    count, digest = marks.decode(found["replies"])
    assert marks.totals(found) == {spending.mark_name("children"): 0.01, spending.mark_name(""): 0.01}
    assert "children" not in json.dumps(found)
    found = {name: mark for name, mark in found.items() if not name.startswith(marks.SPENT)}
    assert (count, found) == (3, {"replies": f"3:{digest}", "charges": "2", "unprotected": "1"})
    assert digest not in (first.egress / "000001.jsonl").read_text()
    assert found["replies"] != ledger_guard.marks_for_centre(second)["replies"]  # so guesses cannot be tested
