"""The initial policy, the ledgers of populations and the egress log's head across restarts, upgrades and rejoins."""

import shutil

import pytest

from edge import egress
from edge.cluster import identity, owner_files
from edge.home import Home
from fl.errors import RefusedError
from fl.policy.loader import Policy
from fl.policy.templates import SAFE_POLICY
from fl.privacy.ledger import Charge, Ledger, ledger_path
from fl.protocol.study import Study
from server.registry.join_tokens import reinvite
from tests.edge.cluster.test_identity_in_a_secret import Kept, joined
from tests.edge.cluster.test_rejoin import Pod, centre  # noqa: F401

OWNERS = "version = 2\n[data]\nmin_rows = 77\n"


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    """The path of the policy in the owner's ConfigMap."""
    monkeypatch.setattr(owner_files, "MOUNTED_POLICY", tmp_path / "mounted.toml")
    return tmp_path / "mounted.toml"


def test_a_new_site_keeps_its_initial_policy_whatever_later_releases_ask_for(centre, tmp_path, mounted):  # noqa: F811
    pod = Pod(centre, tmp_path)
    pod.start(pod.first_token, initial_policy=SAFE_POLICY)
    assert pod.home.policy.read_text() == SAFE_POLICY
    for token, later in (("", None), ("", OWNERS), (pod.token(reinvite), OWNERS)):
        shutil.rmtree(pod.home.path)
        pod.start(token, initial_policy=later)
        assert pod.home.policy.read_text() == SAFE_POLICY


def test_an_enrolled_site_without_a_policy_gets_none_from_an_upgrade_or_a_rejoin(centre, tmp_path, mounted):  # noqa: F811
    pod = Pod(centre, tmp_path)
    pod.start(pod.first_token)
    for token in (pod.first_token, pod.token(reinvite)):
        shutil.rmtree(pod.home.path)
        pod.start(token, initial_policy=SAFE_POLICY)
        assert Policy.from_file(pod.home.policy).version == 1


def test_the_owners_config_map_replaces_the_initial_policy_while_it_exists(tmp_path, mounted):
    home = joined(tmp_path / "home")
    (home.path / owner_files.INITIAL_POLICY).write_text(SAFE_POLICY)
    for change, text in (
        (lambda: None, SAFE_POLICY),
        (lambda: mounted.write_text(OWNERS), OWNERS),
        (mounted.unlink, SAFE_POLICY),
    ):
        change()
        owner_files.link_policy(home)
        assert home.policy.read_text() == text


def test_a_config_map_that_is_created_later_replaces_the_policy_that_allows_everything(tmp_path, mounted):
    home = joined(tmp_path / "home")
    home.policy.write_text("# nothing is restricted\n")
    owner_files.link_policy(home)
    assert not home.policy.is_symlink()
    mounted.write_text(OWNERS)
    owner_files.link_policy(home)
    assert home.policy.read_text() == OWNERS


def test_the_secret_of_a_pending_enrolment_has_only_its_keys(tmp_path):
    home, secret = Home(tmp_path), Kept()
    home.joining.mkdir()
    (home.joining / "token").write_text("id")
    (tmp_path / owner_files.INITIAL_POLICY).write_text(SAFE_POLICY)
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
