"""After a restore or the loss of its state, a site waits for its owner's confirmation, approvals and spent budget."""

import json

import pytest

from edge.console import users
from edge.owner.approvals import store
from edge.owner.egress import ledger_guard, spending
from fl import cli
from fl.errors import NotNowError, RefusedError
from fl.link import marks
from fl.privacy.cost import epsilon_of
from tests.support import owner_console
from tests.support.approvals import POLICY, a_request, ask
from tests.support.egress import entries, findings, send, send_private
from tests.support.errors import raises_error
from tests.support.owner import PATIENTS
from tests.support.site_backups import put, waits

pytestmark = pytest.mark.guarantee


@pytest.fixture
def home(sites):
    return sites.join("site")


@pytest.fixture
def lost(sites, home):
    """A site that has spent ρ = 0.05, of which its backup has 0.02."""
    send_private(home, 2)
    sites.back_up(home)
    send_private(home, 3)
    sites.connect(home)


def declare(sites, home, name, *options):
    put(sites.home(f"data-{name}"), {"t.csv": PATIENTS})
    sites.fl(home, "dataset", "add", name, sites.folder / f"data-{name}", *options)


def test_a_first_join_and_a_rejoin_with_the_state_wait_for_nothing(sites, home):
    for _ in range(2):
        sites.connect(home)
        assert (waits(home, ""), ledger_guard.alerts(home)) == ("", [])
        assert "has run before" not in "".join(sites.said)
        send_private(home)
        sites.connect(home)
        sites.join("site", again=True)
    assert "no restore to confirm" in sites.fl(home, "confirm", "--spent", "9")


def test_a_site_that_never_connected_joins_again_as_a_new_one(sites, home):
    assert waits(sites.join("new", again=True), "") == ""


def test_a_new_directory_waits_even_if_the_site_had_sent_nothing(sites, home):
    sites.connect(home)
    new = sites.join("new", again=True)
    assert "fl site restore FILE" in "".join(sites.said)
    assert waits(new) == "site_restored"
    assert "fl site confirm --spent" in sites.fl(new, "status", status=4)


@pytest.mark.parametrize("loss", ["restore", "rejoin"])
@pytest.mark.parametrize(("stated", "rho"), [(0, 0.05), (epsilon_of(0.08, 1e-5), 0.08)])
def test_private_work_waits_for_a_total_that_the_centre_can_only_raise(sites, lost, loss, stated, rho):
    new = sites.restore("new") if loss == "restore" else sites.join("new", again=True)
    sites.connect(new)
    sites.fl(new, "resume")
    assert waits(new) == "site_restored"
    assert f"ε = {epsilon_of(0.05, 1e-5):.2f}" in sites.fl(new, "privacy")
    assert "private work waits" in sites.fl(new, "confirm")
    assert (waits(new), waits(new, "")) == ("", "budget_unstated")
    assert "--spent EPSILON" in sites.fl(new, "confirm", status=2)
    output = sites.fl(new, "confirm", "--spent", stated, "--only-private")
    assert ("more than you stated" in output) == (stated == 0)
    assert sites.json(new, "privacy")["rho"] == pytest.approx(rho)
    for _ in range(2):
        sites.connect(new)
        assert (waits(new, ""), ledger_guard.alerts(new)) == ("", [])
        send_private(new)
    sites.fl(new, "log", "verify")
    sites.fl(new, "report", "--out", sites.folder / "report.html")


def test_a_sufficient_statement_before_the_first_connection_is_not_asked_for_again(sites, lost):
    new = sites.restore("new")
    sites.fl(new, "confirm", "--spent", "2")
    sites.connect(new)
    assert (waits(new, ""), [is_accepted for _, is_accepted in findings(new)]) == ("", [True])
    ledger_guard.compare_with_centre(new, json.dumps({"replies": "99:ab"}))
    assert waits(new) == "egress_log_gap"


def test_too_low_a_statement_before_the_first_connection_does_not_count(sites, lost):
    new = sites.restore("new")
    sites.fl(new, "confirm", "--spent", "0")
    sites.connect(new)
    assert (waits(new), waits(new, "")) == ("", "budget_unstated")
    sites.fl(new, "confirm", "--spent", "0")
    assert (waits(new, ""), sites.json(new, "privacy")["rho"]) == ("", pytest.approx(0.05))


def test_the_commands_for_a_rollback_and_a_gap_also_end_the_waits(sites, lost):
    new = sites.join("new", again=True)
    sites.fl(new, "privacy", "recover", "--reason", "new disk", "--spent", "0")
    sites.fl(new, "log", "accept", "--reason", "new disk")
    assert (waits(new, ""), sites.json(new, "privacy")["rho"]) == ("", pytest.approx(0.05))


def test_each_population_gets_its_own_total_also_if_it_is_declared_later(sites, home):
    send_private(home, 2, budget="heart")
    send_private(home, 5, budget="lung")
    sites.connect(home)
    new = sites.join("new", again=True)
    declare(sites, new, "ecg", "--population", "heart")
    sites.fl(new, "confirm")
    assert "--spent heart=EPSILON" in sites.fl(new, "confirm", status=2)
    sites.fl(new, "confirm", "--spent", "heart=0")
    declare(sites, new, "ct", "--population", "lung")
    assert (waits(new, "heart"), waits(new, "other"), waits(new, "lung")) == ("", "", "budget_unstated")
    sites.fl(new, "confirm", "--spent", "heart=0", "--spent", "lung=0")
    totals = {name: report["rho"] for name, report in sites.json(new, "privacy")["populations"].items()}
    assert (totals, waits(new, "lung")) == (pytest.approx({"heart": 0.02, "lung": 0.05}), "")


def test_a_forgotten_population_counts_for_the_budget_that_takes_its_place(sites, home):
    send_private(home, 3, budget="heart")
    sites.connect(home)
    new = sites.join("new", again=True)
    declare(sites, new, "ecg")
    sites.fl(new, "confirm", "--spent", "0")
    assert sites.json(new, "privacy")["rho"] == pytest.approx(0.03)


def test_the_centre_keeps_the_total_of_the_current_budget(sites, home):
    send_private(home, 4)
    sites.connect(home)
    sites.fl(home, "privacy", "new", "next", "--reason", "new patients")
    send_private(home)
    sites.connect(home)
    new = sites.join("new", again=True)
    sites.fl(new, "confirm", "--spent", "0")
    assert sites.json(new, "privacy")["rho"] == pytest.approx(0.01)


@pytest.mark.parametrize("value", ["7ff8000000000000", "7ff0000000000000", "bff0000000000000", "ab", "f" * 64])
def test_an_invalid_total_from_the_centre_is_ignored(value):
    assert marks.totals({spending.mark_name(""): f"3:{value}"}) == {}


def test_work_without_noise_that_a_backup_lacks_still_voids_the_bound(sites, home):
    sites.back_up(home)
    send(home)
    sites.connect(home)
    new = sites.restore("new")
    sites.fl(new, "confirm", "--spent", "0", "--only-private")
    sites.connect(new)
    assert sites.json(new, "privacy")["why_unbounded"]


@pytest.mark.parametrize("is_signed", [False, True])
def test_an_approval_must_be_given_again_and_a_later_revocation_is_kept(sites, home, capsys, is_signed):
    home.policy.write_text(POLICY)
    key = ["--key", str(sites.folder / "owner.key")] if is_signed else []
    if is_signed:
        assert cli.run(["site", "key", key[1]]) == 0
        (home.keys / "policy.pub").write_text(capsys.readouterr().out.split()[-1])
        assert cli.run(["site", "policy", "sign", str(home.policy), *key]) == 0

    def approve(site):
        with raises_error(NotNowError, "approval_pending"):
            ask(site, a_request())
        sites.fl(site, "study", "approve", store.entries(site)[0].id, "--until", "2099-01-01", "--accept-risk", *key)
        assert ask(site, a_request()).is_approved

    approve(home)
    sites.back_up(home)
    study = store.entries(home)[0].id
    sites.fl(home, "study", "revoke", study)
    new = sites.restore("new")
    sites.fl(new, "confirm", "--spent", "0")
    assert [entry.id for entry in store.pending(new)] == [study]
    assert "restored from a backup" in sites.fl(new, "study", "show", study)
    approve(new)
    assert len(entries(new, "decision")) == 2
    with raises_error(RefusedError, "study_refused"):
        ask(sites.restore("site"), a_request())


def test_the_console_names_the_command_and_honours_no_restored_token_until_then(sites, home):
    token = users.add(home, "Kari")
    sites.back_up(home)
    new = sites.restore("new")
    with owner_console.running(new) as console, owner_console.client(console.url) as http:
        refusal = http.post("/sign-in", data={"token": token})
        assert (refusal.status_code, "fl site confirm --spent" in refusal.text, len(http.cookies)) == (503, True, 0)
        sites.fl(new, "confirm")
        http.post("/sign-in", data={"token": token})
        assert "private work waits until you state the total" in http.get("/privacy").text
