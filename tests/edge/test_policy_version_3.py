"""The strict preset, the upgrade to version 3, and a site that loses its policy."""

import dataclasses
import os
import shutil
import sys

import pytest

from edge import site
from edge.cluster import identity, owner_files
from edge.enrolment import first_policy
from edge.home import Home
from edge.reports import policy_report
from edge.runner.pods import secagg_files
from fl.errors import ConfigError
from fl.policy import reloading
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.templates import END_LINE, PRESETS, SAFE_POLICY
from tests.edge.cluster.test_identity_in_a_secret import Kept, joined
from tests.support.errors import raises_error
from tests.support.owner import Owner

pytestmark = pytest.mark.guarantee

STRICT = PRESETS["strict"]


@pytest.fixture
def owner(tmp_path, capsys):
    return Owner(tmp_path, capsys)


def test_the_strict_preset_is_the_safe_one_with_version_3_and_approvals(tmp_path):
    first_policy.install(first_policy.read("strict", home := Home(tmp_path)), home)
    safe = Policy.from_text(SAFE_POLICY, home.policy)
    approvals = dataclasses.replace(safe.approvals, enabled=True, hold_small_changes=True)
    assert Policy.from_file(home.policy) == dataclasses.replace(safe, version=3, approvals=approvals)


@pytest.mark.parametrize("text", [SAFE_POLICY, '"version" = 2\napps.allow = []', "[data]\nmin_rows = 50"], ids=range(3))
def test_an_upgrade_to_version_3_changes_only_the_version(owner, text):
    (path := owner.home.policy).write_text(text)
    before = Policy.from_file(path)
    assert "version 3 adds" in owner.run("policy", "check")
    assert "unless you enable approvals" in owner.run("policy", "upgrade", "--policy-version", "3")
    assert "already has version 3" in owner.run("policy", "upgrade")
    assert Policy.from_file(path) == dataclasses.replace(before, version=3)
    assert path.read_text().count(END_LINE) == 1
    assert path.with_name(f"policy.toml.v{before.version}").read_text() == text
    assert owner.json("policy", "check")["version_3_adds"] == []


@pytest.mark.parametrize("is_dangling", [False, True])
def test_a_site_that_lost_version_3_refuses_everywhere_until_it_is_opened(owner, tmp_path, is_dangling):
    home, link = owner.home, reloading.PolicyFile(owner.home.policy)
    assert reloading.current(home.policy).version == 1
    home.policy.write_text(STRICT)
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
    owner.run("policy", "open", "--reason", "only test data")
    assert [read().version for read in (*readers, link.if_valid)] == [1] * 4
    assert "without its version 3 policy" in owner.run("log")
    owner.run("log", "verify")


def test_a_plain_supernode_remembers_version_3_and_works_again_with_the_file(tmp_path):
    for _ in range(2):
        (tmp_path / "policy.toml").write_text(STRICT)
        assert OwnerPolicy.read(tmp_path).controls_selections
        (tmp_path / "policy.toml").unlink()
        with raises_error(ConfigError, "policy_missing"):
            OwnerPolicy.read(tmp_path)


def test_a_site_that_lost_version_2_warns_also_after_a_restart(owner):
    owner.home.policy.write_text(SAFE_POLICY)
    assert policy_report.warnings(owner.home) == []
    assert "has not lost a policy" in owner.run("policy", "open", "--reason", "early", status=2)
    owner.home.policy.unlink()
    site.prepare(owner.home)
    assert "has lost its version 2 policy" in policy_report.warnings(owner.home)[0]
    owner.run("policy", "open", "--reason", "only test data")
    assert policy_report.warnings(owner.home) == [policy_report.UNVERSIONED]


def test_a_rescheduled_pod_does_not_replace_a_lost_config_map_with_its_initial_policy(tmp_path, monkeypatch):
    monkeypatch.setattr(owner_files, "MOUNTED_POLICY", mounted := tmp_path / "mounted.toml")
    home, secret = joined(tmp_path / "home"), Kept()
    (home.path / owner_files.INITIAL_POLICY).write_text(SAFE_POLICY)
    mounted.write_text(STRICT)
    for _ in range(2):
        owner_files.link_policy(home)
        assert reloading.current(home.policy).version == 3
    identity.save(home, secret)
    mounted.unlink()
    shutil.rmtree(home.path)
    identity.enrol(home, secret, None, None, say=print, initial_policy=SAFE_POLICY)
    with raises_error(ConfigError, "policy_missing"):
        reloading.current(home.policy)


@pytest.mark.parametrize(
    ("typed", "choice"), [(b"y\n", "strict"), (b"n\n", None), (b"\n", None), (b"\x04", None), (b"", None)]
)
def test_a_terminal_is_offered_the_strict_policy(tmp_path, monkeypatch, typed, choice):
    keyboard, terminal = os.openpty()
    with open(terminal) as stdin, open(os.dup(terminal), "w") as stderr, monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", stdin)
        patch.setattr(sys, "stderr", stderr)
        patch.setattr(first_policy, "_ANSWER_WAIT_S", 60 if typed else 0)
        os.write(keyboard, typed)
        assert first_policy._offer(Home(tmp_path), print) == choice
    os.close(keyboard)
