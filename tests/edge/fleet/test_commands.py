"""The ``fl fleet`` commands: errors, rollout states and generated files."""

import json
import socket
import subprocess
from pathlib import Path

import pytest
import yaml
from paramiko import SSHConfig

from edge.fleet import bundle, conformance
from edge.fleet.commands.session import open_fleet
from edge.fleet.config import Fleet
from edge.fleet.desired_state import wanted
from edge.fleet.inventory import hosts, inventory_text, ssh_config, write_ssh_config
from edge.fleet.rollout.plan import SitePlan, failed
from edge.fleet.rollout.state import begin
from edge.fleet.trust import HostKey, pin, pinned
from fl import console
from fl.cli import run
from fl.errors import ConfigError
from fl.protocol.handshake import REVISION
from tests.support.fleet import made


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    """A fleet file with its bundle, in the current directory."""
    monkeypatch.chdir(tmp_path)
    bundle.build(made.bundle_source(tmp_path / "source"), tmp_path / "bundle")
    (tmp_path / "fleet.yaml").write_text(
        yaml.safe_dump(made.fleet_values({"a": {}, "b": {"labels": {"country": "de"}}}))
    )
    return tmp_path


def state(fleet, status, **sites):
    """Save a rollout state."""
    session = open_fleet(fleet / "fleet.yaml")
    found = begin(session.fleet, session.wanted, force=False)
    found.status = status
    for name, of_site in sites.items():
        found.sites[name].status = of_site
    session.store.save(found)
    return found


@pytest.mark.parametrize(
    ("words", "status", "error", "hint"),
    [
        (["plan", "none.yaml"], 2, "no such file: none.yaml", None),
        (["plan", "fleet.yaml", "--site", "c"], 2, "unknown site c", "known: a, b"),
        (["apply", "fleet.yaml", "--label", "country=fr"], 2, "no site matches", None),
        (["resume", "fleet.yaml"], 2, "nothing was rolled out to test yet", "fl fleet apply FLEET.yaml"),
        (["pause", "fleet.yaml"], 2, "nothing was rolled out", None),
        (
            ["trust", "fleet.yaml", "--fingerprint", "SHA256:x"],
            2,
            "--fingerprint applies to one site only",
            "add --site ID",
        ),
        (["apply", "fleet.yaml", "--rejoin"], 2, "--rejoin needs --site", None),
        (["bundle", "verify", "nowhere"], 2, "no bundle at nowhere", "fl fleet bundle build"),
    ],
)
def test_a_refusal_is_one_line_with_a_hint(fleet, capsys, words, status, error, hint):
    assert run(["fleet", *words]) == status
    said = capsys.readouterr().err
    assert f"fl: error: {error}" in said
    if hint:
        assert f"fl: hint: {hint}" in said


@pytest.mark.parametrize(
    ("bundled", "centre", "words"),
    [
        ("0.7.1", {"fedfleet": "0.7.1"}, "upgrade the centre first"),
        ("0.7.1", {"fedfleet": "0.7.1", "revision": REVISION + 1}, "upgrade this fl"),
        ("0.7.1", {"fedfleet": "0.7.0", "revision": REVISION}, "upgrade the centre first"),
        ("0.4.0", {"fedfleet": "0.7.1", "revision": REVISION}, "the centre would refuse"),
    ],
)
def test_a_rollout_that_does_not_fit_the_centre_is_refused_before_it_begins(fleet, capsys, bundled, centre, words):
    bundle.build(made.bundle_source(fleet / "source", version=bundled), fleet / "bundle")
    command = ["sh", "-c", f"echo '{json.dumps(centre)}'"]
    values = made.fleet_values({"a": {}}, release={"version": bundled, "bundle": "bundle"}, centre={"command": command})
    (fleet / "fleet.yaml").write_text(yaml.safe_dump(values))
    assert run(["fleet", "apply", "fleet.yaml"]) != 0
    assert words in " ".join(capsys.readouterr().err.split())
    assert open_fleet(fleet / "fleet.yaml").store.load() is None


def test_an_interrupted_rollout_must_be_resumed_before_a_new_one_starts(fleet, capsys):
    found = state(fleet, "running", a="releasing")
    assert run(["fleet", "apply", "fleet.yaml", "--without-centre"]) == 2
    said = capsys.readouterr().err
    assert f"rollout {found.id} of 0.7.1 is interrupted" in said
    assert "fl fleet resume fleet.yaml" in said


def test_a_rollout_resumes_only_with_the_same_desired_state(fleet, capsys):
    state(fleet, "paused")
    bundle.build(made.bundle_source(fleet / "source", layers=(b"other",)), fleet / "bundle")
    assert run(["fleet", "resume", "fleet.yaml", "--without-centre"]) == 2
    assert "the desired state of a has changed" in capsys.readouterr().err


def test_a_finished_rollout_is_not_resumed(fleet, capsys):
    state(fleet, "completed", a="done", b="done")
    assert run(["fleet", "resume", "fleet.yaml", "--without-centre"]) == 2
    assert "is completed" in capsys.readouterr().err


def test_pause_records_a_request_for_the_running_rollout(fleet):
    state(fleet, "running")
    assert run(["fleet", "pause", "fleet.yaml"]) == 0
    assert open_fleet(fleet / "fleet.yaml").store.is_pausing


def test_status_shows_each_site(fleet, capsys):
    state(fleet, "paused", a="done", b="deferred")
    assert run(["fleet", "status", "fleet.yaml", "--json"]) == 0
    facts = json.loads(capsys.readouterr().out)["rollout"]
    assert facts["counts"] == {"done": 1, "deferred": 1}
    assert run(["fleet", "status", "fleet.yaml"]) == 0
    assert "deferred" in capsys.readouterr().out


def test_ssh_understands_the_configuration(fleet):
    keys = {
        "a": {"ssh": {"port": 2222, "user": "fleet", "jump": "ops@bastion:2200", "key_file": "id"}, "host": "192.0.2.7"}
    }
    found = Fleet.from_dict(made.fleet_values(keys), beside=fleet)
    (fleet / "config").write_text(ssh_config(found))
    said = subprocess.run(["ssh", "-G", "-F", fleet / "config", "a"], capture_output=True, text=True, check=True).stdout
    options = dict(line.split(" ", 1) for line in said.splitlines())
    assert options["hostname"] == "192.0.2.7"
    assert (options["port"], options["user"], options["proxyjump"]) == ("2222", "fleet", "ops@bastion:2200")
    assert (options["stricthostkeychecking"], options["serveraliveinterval"], options["batchmode"]) == (
        "true",
        "15",
        "yes",
    )
    assert options["userknownhostsfile"] == str(fleet / "known_hosts")


def test_each_sites_ssh_config_matches_the_combined_one(fleet):
    keys = {"a": {"ssh": {"jump": "ops@hub:2200"}}, "hub": {"ssh": {"port": 2200, "user": "hub"}}, "c": {}}
    found = Fleet.from_dict(made.fleet_values(keys), beside=fleet)
    whole = write_ssh_config(found, fleet)
    own = {name: data["ssh_config_file"] for name, data in hosts(found, wanted(found), whole)}
    assert "Host c" not in Path(own["a"]).read_text()
    for name in ("a", "hub"):
        assert SSHConfig.from_path(own["a"]).lookup(name) == SSHConfig.from_path(whole).lookup(name)


def test_only_a_fleet_that_is_known_to_be_up_to_date_has_status_0(fleet, capsys, monkeypatch):
    current = SitePlan("a", "", "", "0.7.1", {}, (), "")
    drifted = SitePlan("a", "", "", "0.7.1", {"helm": ["upgrade"]}, (), "")
    offline = failed("b", "unreachable", "Could not connect")
    broken = failed("b", "failed", "the disk is full")
    cases = [([current], 0), ([drifted, offline], 2), ([current, offline], 3), ([current, broken], 3), ([offline], 4)]
    for plans, expected in cases:
        monkeypatch.setattr("edge.fleet.commands._plans", lambda *_, plans=plans: plans)
        assert run(["fleet", "plan", "fleet.yaml"]) == expected
        capsys.readouterr()
        assert run(["fleet", "status", "fleet.yaml", "--drift", "--json"]) == expected
        assert len(json.loads(capsys.readouterr().out)["drift"]) == len(plans)
    monkeypatch.setattr("edge.fleet.commands._plans", lambda *_: [drifted, broken])
    assert run(["fleet", "status", "fleet.yaml", "--drift"]) == 2


def test_a_plan_shows_progress_and_why_a_host_cannot_be_queried(fleet, capsys, monkeypatch):
    monkeypatch.setattr(console, "SILENCE_S", 0.02)
    monkeypatch.setattr(console, "err", console.Console(stderr=True, highlight=False))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        sites = {name: {"host": "127.0.0.1", "ssh": {"port": closed.getsockname()[1]}} for name in "abc"}
        values = made.fleet_values(sites, centre={"command": ["false"]})
        (fleet / "fleet.yaml").write_text(yaml.safe_dump(values))
        assert run(["fleet", "plan", "fleet.yaml", "--jobs", "1"]) == 4
    said = capsys.readouterr()
    assert "connecting to 3 hosts (" in said.err
    assert said.out.count("unreachable  Could not connect") == 3


def test_a_key_file_may_have_any_path_that_ssh_supports(fleet):
    for name in ("a key", "it's #1", "ä"):
        found = Fleet.from_dict(made.fleet_values({"a": {"ssh": {"key_file": name}}}), beside=fleet)
        (fleet / "config").write_text(ssh_config(found))
        said = subprocess.run(["ssh", "-G", "-F", fleet / "config", "a"], capture_output=True, text=True, check=True)
        assert f"\nidentityfile {fleet / name}\n" in said.stdout


@pytest.mark.parametrize(
    ("ssh", "words"),
    [
        ({"user": "anna\n  ProxyCommand sh"}, r"ssh.user is 'anna\n  ProxyCommand sh', must not contain '\n'"),
        ({"user": "anna b"}, "must not contain ' '"),
        ({"jump": "a#b"}, "must not contain '#'"),
        ({"key_file": 'a"b'}, "must not contain '\"'"),
        ({"key_file": "100%"}, "must not contain '%'"),
    ],
)
def test_values_that_ssh_would_misinterpret_are_refused(fleet, ssh, words):
    with pytest.raises(ConfigError) as caught:
        Fleet.from_dict(made.fleet_values({"a": {"ssh": ssh}}), beside=fleet)
    assert words in caught.value.message


def test_the_inventory_for_plain_pyinfra_is_python_with_every_host(fleet):
    session = open_fleet(fleet / "fleet.yaml")
    scope = {}
    exec(inventory_text(session.fleet, session.wanted, fleet / "config"), scope)
    assert [name for name, _ in scope["hosts"]] == ["a", "b"]
    assert scope["hosts"][0][1]["_sudo"] is True
    assert scope["hosts"][0][1]["ssh_strict_host_key_checking"] == "yes"


def test_an_inventory_replaces_only_a_generated_one(fleet):
    assert run(["fleet", "inventory", "fleet.yaml"]) == 0
    assert run(["fleet", "inventory", "fleet.yaml"]) == 0
    (fleet / "inventory.py").write_text("hosts = ['mine']\n")
    assert run(["fleet", "inventory", "fleet.yaml"]) == 2
    assert (fleet / "inventory.py").read_text() == "hosts = ['mine']\n"


def test_the_gate_understands_the_errors_of_the_real_fl(fleet, capsys):
    line = conformance.command(open_fleet(fleet / "fleet.yaml").wanted["a"], checks_gpu=False)
    words = line.partition(" -- fl ")[2].replace(conformance.SITE_HOME, "no-site").split()
    run(words)
    verdict = conformance.read_verdict(capsys.readouterr().out.splitlines(), [])
    assert verdict.outcome == "interrupted"
    assert "no-site" in verdict.summary


def test_rebuilding_a_bundle_deletes_only_blobs(fleet):
    (fleet / "bundle/blobs/notes.txt").touch()
    bundle.build(fleet / "source/bundle.yaml", fleet / "bundle")
    assert (fleet / "bundle/blobs/notes.txt").exists()


def test_a_pinned_key_replaces_the_one_before_and_no_other(fleet):
    site = open_fleet(fleet / "fleet.yaml").fleet.sites[0]
    site.ssh.known_hosts.write_text("other ssh-ed25519 AAAA\na ssh-ed25519 BBBB\n")
    pin(site, [HostKey("a", "ssh-ed25519", "CCCC")])
    assert site.ssh.known_hosts.read_text().splitlines() == ["other ssh-ed25519 AAAA", "a ssh-ed25519 CCCC"]
    assert [key.key for key in pinned(site)] == ["CCCC"]


def test_a_fingerprint_is_what_ssh_keygen_shows(fleet):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", fleet / "key"], check=True)
    _, key, *_ = (fleet / "key.pub").read_text().split()
    shown = subprocess.run(["ssh-keygen", "-lf", fleet / "key.pub"], capture_output=True, text=True, check=True).stdout
    assert HostKey("a", "ssh-ed25519", key).fingerprint == shown.split()[1]


def test_the_command_line_loads_no_pyinfra():
    code = "import sys, edge.fleet.commands.session, edge.fleet.rollout.plan; sys.exit('pyinfra' in sys.modules)"
    assert subprocess.run([__import__("sys").executable, "-c", code], check=False).returncode == 0


def test_status_distinguishes_an_interrupted_rollout_from_a_running_one(fleet, capsys):
    state(fleet, "running")
    with open_fleet(fleet / "fleet.yaml").store.lock:
        assert run(["fleet", "status", "fleet.yaml", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rollout"]["words"] == "running"
    assert run(["fleet", "status", "fleet.yaml"]) == 0
    assert "is interrupted" in capsys.readouterr().err


@pytest.mark.parametrize(("mode", "text", "words"), [(0o644, "a:b", "can be read by others"), (0o600, "a", "one line")])
def test_an_unusable_credentials_file_is_refused_before_a_rollout_starts(fleet, capsys, mode, text, words):
    (fleet / "login").write_text(text)
    (fleet / "login").chmod(mode)
    site = {"proxy": {"url": "http://proxy:3128", "credentials_file": "login"}}
    (fleet / "fleet.yaml").write_text(yaml.safe_dump(made.fleet_values({"a": site})))
    assert run(["fleet", "apply", "fleet.yaml", "--without-centre"]) == 2
    assert words in capsys.readouterr().err
    assert open_fleet(fleet / "fleet.yaml").store.load() is None
