"""The initial policy, the ledgers of populations and the egress log's head across restarts, upgrades and rejoins."""

import shutil

import pytest

from edge import site
from edge.cluster import identity, owner_files
from edge.home import Home
from edge.owner import egress
from fl.errors import ConfigError, RefusedError
from fl.policy import reloading
from fl.policy.loader import Policy
from fl.privacy.ledger import Charge, Ledger, ledger_path
from fl.protocol.study import Study
from server.registry.join_tokens import reinvite
from tests.edge.cluster.test_identity_in_a_secret import Kept, joined
from tests.edge.cluster.test_rejoin import Pod, centre  # noqa: F401
from tests.support.errors import raises_error
from tests.support.policies import OPEN, STRICT

OWNERS = "version = 2\n[data]\nmin_rows = 77\n"


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    """The path of the policy in the owner's ConfigMap."""
    monkeypatch.setattr(owner_files, "MOUNTED_POLICY", tmp_path / "mounted.toml")
    return tmp_path / "mounted.toml"


def test_a_new_site_keeps_its_initial_policy_whatever_later_releases_ask_for(centre, tmp_path, mounted):  # noqa: F811
    pod = Pod(centre, tmp_path)
    pod.start(pod.first_token, initial_policy=STRICT)
    assert pod.home.policy.read_text() == STRICT
    for token, later in (("", None), ("", OWNERS), (pod.token(reinvite), OWNERS)):
        shutil.rmtree(pod.home.path)
        pod.start(token, initial_policy=later)
        assert pod.home.policy.read_text() == STRICT


def test_a_site_that_joined_without_a_policy_is_not_opened_by_an_upgrade_or_a_rejoin(centre, tmp_path, mounted):  # noqa: F811
    pod = Pod(centre, tmp_path)
    pod.start(pod.first_token)
    for token in (pod.first_token, pod.token(reinvite)):
        shutil.rmtree(pod.home.path)
        pod.start(token, initial_policy=OPEN)
        assert pod.home.policy.read_text() == STRICT


def test_the_policy_that_a_site_wrote_for_itself_survives_the_loss_of_its_volume(tmp_path, mounted):
    home = joined(tmp_path / "home")
    secret = Kept()
    site.prepare(home)
    reloading.current(home.policy)
    owner_files.link_policy(home)
    identity.save(home, secret)
    assert not identity.has_had_owners_policy(secret)
    shutil.rmtree(home.path)
    identity.enrol(home, secret, None, None, say=print, initial_policy=OPEN)
    assert home.policy.read_text() == STRICT


@pytest.mark.guarantee
@pytest.mark.parametrize("first", [owner_files.INITIAL_POLICY, "policy.toml"])
def test_no_other_policy_replaces_a_lost_config_map(tmp_path, mounted, first):
    home = joined(tmp_path / "home")
    secret = Kept()
    (home.path / first).write_text(OPEN)
    owner_files.link_policy(home)
    assert home.policy.read_text() == OPEN
    mounted.write_text(OWNERS)
    owner_files.link_policy(home)
    assert home.policy.read_text() == OWNERS
    identity.save(home, secret)
    assert identity.has_had_owners_policy(secret)

    mounted.unlink()
    for lose in (lambda: None, lambda: shutil.rmtree(home.path)):
        lose()
        identity.enrol(home, secret, None, None, say=print, initial_policy=OPEN)
        with raises_error(ConfigError, "policy_missing"):
            Policy.from_file(home.policy)


def test_the_secret_of_a_pending_enrolment_has_only_its_keys(tmp_path):
    home, secret = Home(tmp_path), Kept()
    home.joining.mkdir()
    (home.joining / "token").write_text("id")
    (tmp_path / owner_files.INITIAL_POLICY).write_text(STRICT)
    identity.save(home, secret)
    assert list(secret) == ["joining.token"]


def spend(home, budget, rounds):
    for number in range(rounds):
        charge = Charge(run="digits", round=number, rho=0.1, answers=9, terms="", question="")
        Ledger(ledger_path(home.secagg, budget)).charge(charge)


def answers(home, budget):
    return Ledger(ledger_path(home.secagg, budget)).read().runs["digits"].answers


def test_each_population_keeps_the_ledger_that_is_further_advanced(tmp_path):
    volume, other, secret = joined(tmp_path / "volume"), joined(tmp_path / "other"), Kept()
    for home, spending in ((volume, {"adults": 1, "children": 3}), (other, {"adults": 2, "children": 1, "twins": 1})):
        for budget, rounds in spending.items():
            spend(home, budget, rounds)
    identity.save(other, secret)
    identity.restore(volume, secret)
    assert [answers(volume, budget) for budget in ("adults", "children", "twins")] == [2, 3, 1]


def test_the_largest_ledger_is_left_out_of_a_full_secret_and_its_loss_is_detected(tmp_path, monkeypatch):
    old, new, secret = joined(tmp_path / "old"), Home(tmp_path / "new"), Kept()
    spend(old, "adults", 3)
    spend(old, "children", 1)
    monkeypatch.setattr(identity, "MAX_LEDGER_BYTES", ledger_path(old.secagg, "adults").stat().st_size)
    identity.save(old, secret)
    identity.restore(new, secret)
    assert answers(new, "children") == 1
    with pytest.raises(RefusedError, match="missing or damaged"):
        answers(new, "adults")


@pytest.mark.parametrize(("on_volume", "in_secret"), [(0, 2), (1, 2), (2, 1)])
def test_the_egress_head_that_is_further_advanced_is_kept_without_the_log(tmp_path, on_volume, in_secret):
    volume, other, secret = joined(tmp_path / "volume"), joined(tmp_path / "other"), Kept()
    for home, entries in ((volume, on_volume), (other, in_secret)):
        for _ in range(entries):
            egress.record_decision(home, "approved", Study())
    expected = ((volume if on_volume > in_secret else other).egress / egress.HEAD).read_bytes()
    identity.save(other, secret)
    identity.restore(volume, secret)
    assert (volume.egress / egress.HEAD).read_bytes() == expected
    assert [name for name in secret if "egress" in name] == [identity.EGRESS_HEAD]


def test_a_partly_written_egress_head_does_not_replace_the_one_in_the_secret(tmp_path):
    home, secret = joined(tmp_path / "home"), Kept()
    egress.record_decision(home, "approved", Study())
    identity.save(home, secret)
    whole = secret[identity.EGRESS_HEAD]
    (home.egress / egress.HEAD).write_bytes(whole[:20])
    identity.save(home, secret)
    assert secret[identity.EGRESS_HEAD] == whole
