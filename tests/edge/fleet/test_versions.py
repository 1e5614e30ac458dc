"""New fleets get a supported Kubernetes, and existing ones keep theirs with a warning."""

import datetime

import pytest
import yaml

from edge.fleet import bundle, bundle_checks, bundle_file, cluster_versions, preflight
from edge.fleet.facts.host_setup import HostSetup
from edge.fleet.facts.survey import plain
from edge.fleet.init import texts
from edge.fleet.rollout import plan
from fl import __version__, cli
from tests.edge.fleet.test_distros import snap
from tests.edge.fleet.test_downloads import mirror, project  # noqa: F401
from tests.edge.fleet.test_init import GATEWAY, detected, fleet_of
from tests.support.fleet import made
from tests.support.fleet.mirror import Mirror
from tests.support.fleet.sandbox import Sandbox
from tests.support.pages import ROOT
from tests.support.releasing import checks


def microk8s_site(folder, **kubernetes):
    bundle.build(made.bundle_source(folder, snaps=[snap(folder, "microk8s")]), folder / "bundle")
    return made.fake_session(folder, {"a": {"distro": "microk8s", "kubernetes": kubernetes}}).wanted["a"]


def written_versions(hosts, folder):
    (folder / "bundle.yaml").write_text(texts.bundle_file(hosts))
    spec = bundle_file.read(folder / "bundle.yaml")
    sites = fleet_of(hosts, folder).sites
    assert {site.kubernetes.channel for site in sites if site.distro == "microk8s"} == {spec.channel}
    return {"k3s": spec.k3s.version, "microk8s": spec.channel}


def test_init_and_the_example_name_the_versions_for_new_fleets(tmp_path):
    assert written_versions([detected("a"), detected("b", distro="microk8s")], tmp_path) == cluster_versions.NEW_FLEET
    example = yaml.safe_load((ROOT / "examples/fleet/bundle.yaml").read_text())
    assert {"k3s": example["k3s"]["version"], "microk8s": example["channel"]} == cluster_versions.NEW_FLEET


def test_init_keeps_the_versions_that_a_fleet_has_installed(tmp_path):
    hosts = [
        detected("a", InstalledParts=["k3s"], K3sState={"version": "v1.34.1+k3s1"}),
        detected("b", InstalledParts=["microk8s"], SnapState={"version": "v1.34.1", "tracking": "-"}),
        detected("c"),
    ]
    assert written_versions(hosts, tmp_path) == {"k3s": "v1.34.1+k3s1", "microk8s": "1.34/stable"}


def test_a_bundle_file_without_versions_keeps_its_own_with_a_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    (tmp_path / "bundle.yaml").write_text("distro: [k3s, microk8s]\n")
    with Mirror() as server:
        assert cli.run(["fleet", "bundle", "urls", str(tmp_path / "bundle.yaml"), "--mirror", server.url]) == 0
    output = capsys.readouterr()
    assert "/download/v1.34.1" in output.out
    assert "microk8s 1.34/stable" in (tmp_path / "bundle.lock").read_text()
    assert "K3s v1.34.1+k3s1 is past" in output.err
    assert "MicroK8s 1.34/stable is past" in output.err
    assert "to the latest v1.35 release" in output.err
    assert "to 1.35/stable" in output.err
    assert "1.36" not in output.err


def test_a_fleet_file_without_a_channel_keeps_its_own_with_one_warning(tmp_path, capsys):
    made.fake_fleet(tmp_path, {name: {"distro": "microk8s"} for name in "ab"}).warn_of_versions()
    assert capsys.readouterr().err.count("MicroK8s 1.34/stable is past") == 1


def test_a_version_is_supported_until_its_end_of_life():
    versions = ["1.9/stable", "1.35-strict/stable", "v1.36.5+k3s1", "latest/edge", "1.99/stable", ""]
    today = datetime.date(2027, 3, 1)
    assert [version for version in versions if cluster_versions.is_unsupported(version, today)] == versions[:2]


@pytest.mark.parametrize(("age_days", "message"), [(121, "121 days old"), (400, "end of life")])
def test_a_release_refuses_old_pins(age_days, message):
    checks.check_pins(cluster_versions.K3S_RELEASED)
    with pytest.raises(checks.ReleaseError, match=message):
        checks.check_pins(cluster_versions.K3S_RELEASED + datetime.timedelta(age_days))


@pytest.mark.parametrize(
    ("output", "channel", "is_refused"),
    [
        ("sudo-rs 0.2.8", "1.34/stable", True),
        ("sudo-rs 0.2.8 >&2", "1.33-strict/stable", True),
        ("sudo-rs 0.2.8", "1.35/stable", False),
        ("sudo-rs 0.2.8", "latest/edge", False),
        ("Sudo version 1.9.13p3", "1.34/stable", False),
    ],
)
def test_sudo_rs_needs_microk8s_1_35(tmp_path, output, channel, is_refused):
    host = Sandbox(tmp_path / "host")
    host.file("/usr/bin/sudo").write_text(f"#!/bin/sh\necho {output}\n")
    host.file("/usr/bin/sudo").chmod(0o755)
    _, lines = host.run(HostSetup().command())
    answers = {"HostSetup()": plain(HostSetup().process(lines))}
    problems = preflight.problems(microk8s_site(tmp_path, channel=channel).site, answers, {"gateway": GATEWAY})
    assert any(check == "sudo" for check, _, _ in problems) == is_refused


@pytest.mark.parametrize(
    ("kubernetes", "installed", "is_refused"),
    [
        ({}, "", False),
        ({"channel": "1.36/stable"}, "", True),
        ({"channel": "1.35/stable"}, "v1.34.1", True),
        ({"channel": "1.35/stable"}, "v1.35.0", False),
        ({"channel": "1.36/stable", "ignore_preflight": ["cgroup-v1"]}, "", False),
    ],
)
def test_a_host_with_cgroup_v1_does_not_get_a_kubelet_that_refuses_it(tmp_path, kubernetes, installed, is_refused):
    answers = {"CgroupVersion()": 1, "SnapState()": {"version": installed}}
    assert bool(bundle_checks.problems(microk8s_site(tmp_path, **kubernetes), answers)) == is_refused


def test_a_plan_warns_of_a_skipped_version_and_of_the_images_that_the_host_names(tmp_path):
    answers = {"SnapState()": {"version": "v1.34.1"}, "SystemImages()": ["a/b:1", "a/c:2"], "Images()": {"a/b:1": "x"}}
    desired = microk8s_site(tmp_path, channel="1.36/stable")
    images, upgrade = plan.planned(desired, {"answers": answers, "changes": []}, "").warnings
    assert "not its image a/c:2:" in images
    assert "not v1.34.1 to 1.36/stable" in upgrade


def test_init_separates_the_hosts_that_would_skip_a_version():
    versions = {"a": "v1.34.1+k3s1", "b": "v1.35.2+k3s1", "c": "v1.36.1+k3s1"}
    sites = {name: detected(name, InstalledParts=["k3s"], K3sState={"version": versions[name]}) for name in versions}
    groups = texts.by_file_suffix(sites | {"d": detected("d")})
    assert {suffix: list(hosts) for suffix, hosts in groups.items()} == {"": ["b", "c", "d"], "-1-34": ["a"]}
    assert versions["a"] in texts.bundle_file(list(groups["-1-34"].values()))
    assert versions["c"] in texts.bundle_file(list(groups[""].values()))


@pytest.mark.extended
@pytest.mark.parametrize(("target", "advice"), [("v1.36.5+k3s1", "v1.35"), ("v1.33.1+k3s1", "v1.34")])
def test_a_rollout_warns_of_an_unsupported_step_before_its_first_operation(tmp_path, capsys, target, advice):
    outputs = []
    for version in ("v1.34.1+k3s1", target):
        made.sandbox_bundle(tmp_path, k3s={"version": version, "binary": "k3s", "install": "install.sh"})
        session = made.sandboxes(tmp_path, {"a": {"kubernetes": {"ignore_preflight": ["cgroup-v1"]}}})
        session.host("a")
        assert "minor version" not in "".join(outputs)
        outputs.clear()
        with session.connect(executes=True) as connections:
            (answer,) = connections.each(
                "a", "stage", parallel=1, step=lambda *_: outputs.append(capsys.readouterr().err)
            )
        assert answer.ok, answer.error
    assert f"not v1.34.1+k3s1 to {target}: set k3s.version in the bundle file to the latest {advice} " in outputs[0]


def test_the_checks_use_the_channel_of_the_bundles_snap(project, tmp_path, capsys):  # noqa: F811
    project.write(distro="microk8s", channel="1.34/stable")
    project.build()
    site = {"distro": "microk8s", "kubernetes": {"channel": "1.36/stable"}}
    session = made.fake_session(tmp_path, {"a": site}, release={"version": __version__, "bundle": "bundle"})
    desired = session.wanted["a"]
    session.warn_of_versions()
    assert "MicroK8s 1.34/stable is past" in capsys.readouterr().err
    assert bundle_checks.problems(desired, {"CgroupVersion()": 1}) == []
    assert "not v1.36.0 to 1.34/stable" in cluster_versions.upgrade_warning(
        desired, {"SnapState()": {"version": "v1.36.0"}}
    )
    answers = {"HostSetup()": plain(HostSetup().process(["sudo-rs 0.2.8"]))}
    problems = preflight.problems(cluster_versions.with_bundled_channel(desired), answers, {"gateway": GATEWAY})
    assert "sudo" in [check for check, _, _ in problems]


@pytest.mark.parametrize(("revision", "parts"), [("8511", ["microk8s"]), ("8000", [])])
def test_a_snap_that_stays_is_not_checked_as_an_upgrade(tmp_path, revision, parts):
    desired = microk8s_site(tmp_path, channel="1.36/stable")
    answers = {"SnapState()": {"version": "v1.34.1", "revision": revision}, "InstalledParts()": parts}
    assert cluster_versions.upgrade_warning(desired, answers) == ""
    assert bundle_checks.problems(desired, answers | {"CgroupVersion()": 1}) == []
