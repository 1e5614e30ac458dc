"""A site owner's differential privacy policy, and the commands that show the spent budget."""

from __future__ import annotations

import json

import pytest

from fl.cli import main
from fl.errors import ConfigError, RefusedError
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.privacy import PrivacyPolicy
from fl.privacy.cost import Cost, rho_of
from fl.privacy.ledger import FILE, BudgetSpentError, Charge
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee


@pytest.fixture
def policy(tmp_path):
    def write(text):
        (tmp_path / "policy.toml").write_text(text)
        return OwnerPolicy.read(tmp_path).privacy

    return write


def test_without_a_policy_spending_is_recorded_but_not_limited(policy, tmp_path):
    for found in (OwnerPolicy.read(tmp_path / "none").privacy, policy("[hours]\n# any")):
        found.check_non_private()
        found.check(Cost.of(50.0, 1e-5, 10), "local")


def test_required_can_be_set_in_either_table(policy, tmp_path):
    for text in ("[privacy]\nrequired = true", "[secagg]\nprivacy_required = true"):
        with pytest.raises(RefusedError, match=r"policy has privacy.required = true; the run has no \[privacy\]"):
            policy(text).check_non_private()
        assert OwnerPolicy.read(tmp_path).secagg.privacy_required


def test_a_run_above_epsilon_per_run_is_refused(policy):
    found = policy("[privacy]\nepsilon_per_run = 4")
    found.check(Cost.of(4.0, 1e-5, 63), "distributed")
    with pytest.raises(RefusedError, match=r"epsilon_per_run = 4.0; the run needs 5.00 at delta = 1e-05"):
        found.check(Cost.of(5.0, 1e-5, 63), "distributed")
    with raises_error(RefusedError, "policy", key="privacy.epsilon_per_run"):  # the same ε at a much weaker δ
        found.check(Cost.of(4.0, 1e-3, 63), "distributed")


def test_an_owner_can_require_local_noise(policy):
    found = policy('[privacy]\nmodes = ["local"]')
    with pytest.raises(RefusedError, match="the run asks for distributed"):
        found.check(Cost.of(4.0, 1e-5, 63), "distributed")
    with pytest.raises(ConfigError, match=r"unknown value of privacy.modes locl"):
        policy('[privacy]\nmodes = ["locl"]')


def test_the_ledger_enforces_the_owners_budget(policy, tmp_path):
    cost = Cost.of(4.0, 1e-5, 63)
    payment = Charge(run="digits", round=1, rho=cost.each, answers=63, terms="aa", question="bb")
    with pytest.raises(BudgetSpentError):
        policy("[privacy]\nepsilon = 3").ledger(tmp_path / FILE).charge(payment)
    policy("[privacy]\nepsilon = 4").ledger(tmp_path / FILE).charge(payment)


def test_the_owner_sees_the_spent_budget_and_resets_it_for_new_data(tmp_path, capsys):
    (tmp_path / "secagg").mkdir()
    (tmp_path / "policy.toml").write_text("[privacy]\nepsilon = 5")
    cost = Cost.of(4.0, 1e-5, 1)
    payment = Charge(run="digits", round=1, rho=cost.each, answers=1, terms="aa", question="bb")
    Policy.from_file(tmp_path / "policy.toml").privacy.ledger(tmp_path / "secagg" / FILE).charge(payment)

    def site(*arguments):
        with pytest.raises(SystemExit) as end:
            main(["site", "privacy", "--home", str(tmp_path), *arguments])
        assert not end.value.code
        return capsys.readouterr().out

    said = json.loads(site("--json"))
    assert said["epsilon"] == pytest.approx(4.0, abs=0.001)
    assert said["after_another"]["4"] == pytest.approx(5.96, abs=0.01)
    assert "refused" in site()
    site("new", "2999", "--reason", "other patients")
    assert json.loads(site("--json"))["epsilon"] == 0


def test_a_plan_states_the_noise(tmp_path, capsys):
    path = tmp_path / "run.toml"
    path.write_text('[task]\nname = "digits"\n[run]\nrounds = 60\n[secagg]\n[privacy]\nepsilon = 4.0')
    with pytest.raises(SystemExit):
        main(["run", "privacy", str(path), "--num-sites", "10", "--examples", "1150", "--json"])
    said = json.loads(capsys.readouterr().out)
    assert said["colluding_sites"] == 3
    assert said["noise_over_centre"] == pytest.approx((10 / 6) ** 0.5, rel=0.01)
    assert said["noise_ratio"] == pytest.approx(11.9 * said["parameters"] ** 0.5 / 1150, rel=0.01)
    assert said["metric_errors"]["accuracy"] == pytest.approx(0.058, abs=0.001)


def test_a_run_may_cost_exactly_epsilon_per_run():
    limited, rho = PrivacyPolicy(epsilon_per_run=2.0), rho_of(2.0, 1e-5)
    limited.check(Cost(rho=rho, answers=1, delta=1e-5), "local")
    with raises_error(RefusedError, key="privacy.epsilon_per_run"):
        limited.check(Cost(rho=rho * 1.000001, answers=1, delta=1e-5), "local")
