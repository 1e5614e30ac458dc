"""A site that loses its policy."""

import shutil

import pytest

from edge import site
from edge.cluster import identity, owner_files
from edge.runner.executors import secagg_files
from fl.errors import ConfigError
from fl.policy import reloading
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.templates import PRESETS
from tests.edge.cluster.test_identity_in_a_secret import Kept, joined
from tests.support.errors import raises_error
from tests.support.owner import Owner

pytestmark = pytest.mark.guarantee

STRICT = PRESETS["strict"]


@pytest.fixture
def owner(tmp_path, capsys):
    return Owner(tmp_path, capsys)


@pytest.mark.parametrize("text", [STRICT, "version = 2", "[privacy]\nepsilon = 1.0"], ids=["3", "2", "1"])
@pytest.mark.parametrize("is_dangling", [False, True])
def test_a_site_that_lost_its_policy_refuses_everywhere_until_it_has_one(owner, tmp_path, is_dangling, text):
    home, link = owner.home, reloading.PolicyFile(owner.home.policy)
    assert reloading.current(home.policy) == Policy()
    home.policy.write_text(text)
    link.check()
    home.policy.unlink()
    if is_dangling:
        home.policy.symlink_to(tmp_path / "gone")
    site.prepare(home)

    def in_pod():
        secagg_files.pack(home.secagg, tmp_path / "packed")
        secagg_files.unpack(tmp_path / "packed", tmp_path / "pod")
        return OwnerPolicy.read(tmp_path / "pod")

    readers = lambda: reloading.current(home.policy), lambda: OwnerPolicy.read(home.secagg), in_pod
    for read in readers:
        with raises_error(ConfigError, "policy_missing"):
            read()
    assert link.if_valid() is None
    assert "all work is refused" in owner.run("status", status=4)
    home.policy.write_text(PRESETS["open"])
    assert [read().apps.allows_any_code for read in (*readers, link.if_valid)] == [True] * 4


def test_a_plain_supernode_remembers_its_policy_and_works_again_with_the_file(tmp_path):
    for _ in range(2):
        (tmp_path / "policy.toml").write_text(STRICT)
        assert OwnerPolicy.read(tmp_path).approvals.enabled
        (tmp_path / "policy.toml").unlink()
        with raises_error(ConfigError, "policy_missing"):
            OwnerPolicy.read(tmp_path)


def test_a_rescheduled_pod_does_not_replace_a_lost_config_map_with_its_initial_policy(tmp_path, monkeypatch):
    monkeypatch.setattr(owner_files, "MOUNTED_POLICY", mounted := tmp_path / "mounted.toml")
    home, secret = joined(tmp_path / "home"), Kept()
    (home.path / owner_files.INITIAL_POLICY).write_text(PRESETS["open"])
    mounted.write_text(STRICT)
    for _ in range(2):
        owner_files.link_policy(home)
        assert reloading.current(home.policy) == Policy()
    identity.save(home, secret)
    mounted.unlink()
    shutil.rmtree(home.path)
    identity.enrol(home, secret, None, None, say=print, initial_policy=PRESETS["open"])
    with raises_error(ConfigError, "policy_missing"):
        reloading.current(home.policy)
