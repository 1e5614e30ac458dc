"""Invitations of a real centre. Their scripts use real Helm, which only renders, and a strict double of kubectl."""

import functools
import json
import os
import shutil
import subprocess
import time

import pytest
import yaml

from fl import cli
from fl.errors import StorageError
from fl.link.token import decode
from fl.secagg.roster import iso
from server.commands import invitation
from server.home import Home
from server.registry.registrar import Registrar
from tests.helm.test_commands import LINE
from tests.helm.test_platforms import notes
from tests.support import charts, members
from tests.support.pages import commands, faults

DIGEST = "sha256:" + "ab" * 32
IMAGES = f"image: {{repository: r.example/site}}\ntasks: {{image: {{repository: r.example/torch, digest: '{DIGEST}'}}}}"
PENDING = "this site's keys: 0123-abcd; compare them with the operator\nwaiting for approval"

known_commands = functools.cache(commands)

DOUBLE = """#!/bin/sh
set -- "${0##*/}" "$@"
echo "$*" >> "$CLUSTER/calls"
[ "$1" != microk8s ] || shift
case $* in
"enable rbac" | "enable dns" | "enable hostpath-storage" | "status --wait-ready --timeout 120") exit ;;
helm*" upgrade --install "*) shift 3; exec "$HELM" template "$@" > "$CLUSTER/manifests" ;;
esac
shift 3
case $* in
"get deployments -l "*) printf %s "$INSTALLED" ;;
"get secret fl-site-identity" | "get namespace "*) exit 1 ;;
"create secret generic fl-site-join --from-file=token=/dev/stdin") cat > "$CLUSTER/secret" ;;
"create namespace "* | "delete secret fl-site-join --ignore-not-found" | "rollout restart deployment/fl-site") ;;
"get pods "*" -o name") echo pod/old ;;
"wait --for=delete pod/old "*) ;;
"rollout status deployment/fl-site --watch=false") echo "$ROLLOUT" ;;
"logs deployment/fl-site -c enrol") echo "$LOG" ;;
"exec deployment/fl-site -c site -- fl site conformance") exit 7 ;;
*) echo "unknown command: $*" >&2; exit 64 ;;
esac
"""


@pytest.fixture(scope="module")
def new_centre(tmp_path_factory):
    path = tmp_path_factory.mktemp("centre") / "server"
    assert cli.run(["server", "init", "--address", "[::1]:8443", "--roster-key-here", "--home", str(path)]) == 0
    return path


@pytest.fixture
def centre(new_centre, tmp_path):
    registrar = Registrar(Home(shutil.copytree(new_centre, tmp_path / "server")))
    yield registrar
    registrar.close()


@pytest.fixture
def here(tmp_path, monkeypatch):
    path = tmp_path / 'it\'s $here, "now"'
    path.mkdir()
    (path / "images.yaml").write_text(IMAGES)
    monkeypatch.chdir(path)
    return path


@pytest.fixture
def invite(centre, here, capsys):
    def run(line, *, fails=False, command="invite"):
        capsys.readouterr()
        status = cli.run(["server", "site", command, *line.split(), "--home", str(centre.home.path)])
        output = capsys.readouterr()
        assert bool(status) == fails, output.err
        return output

    return run


@pytest.fixture
def cluster(tmp_path):
    path = tmp_path / "cluster"
    path.mkdir()
    for name in ("kubectl", "oc", "helm", "microk8s"):
        (path / name).write_text(DOUBLE)
        (path / name).chmod(0o755)
    return path


def install(cluster, invitation, *arguments, **state):
    env = {"PATH": f"{cluster}:{os.defpath}", "CLUSTER": cluster, "HELM": charts.tools.program(), "LOG": PENDING}
    argv = ["sh", invitation / "install.sh", *arguments]
    return subprocess.run(argv, env=env | state, cwd=cluster, capture_output=True, text=True, timeout=60)


def check_commands(text):
    lines = [line.partition(";")[0] for line in LINE.findall(text)]
    assert len(lines) > 3
    assert [line for line in lines if faults(line, known_commands())] == []


@pytest.mark.parametrize(
    ("kind", "programs", "storage_class"),
    [
        ("k3s", {"kubectl", "helm"}, "local-path"),
        ("microk8s", {"microk8s"}, "microk8s-hostpath"),
        ("kubernetes", {"kubectl", "helm"}, None),
        ("openshift", {"oc", "helm"}, None),
    ],
)
def test_an_invitation_installs_a_strict_site(invite, here, cluster, centre, kind, programs, storage_class):
    invitation = here / invite(f"007 --cluster {kind} --values images.yaml").out.strip()
    result = install(cluster, invitation)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.endswith("fingerprint of 007: 0123-abcd\n")
    assert {call.split()[0] for call in (cluster / "calls").read_text().splitlines()} == programs

    token = decode((cluster / "secret").read_text())
    assert members.ask(centre, token, members.make_keys()).state == "waiting"
    files = [*invitation.iterdir(), cluster / "calls", cluster / "manifests"]
    assert [file.name for file in files if token.encode().encode() in file.read_bytes()] == ["token"]
    assert [path.stat().st_mode & 0o777 for path in (invitation, invitation / "token")] == [0o700, 0o600]

    text = (cluster / "manifests").read_text()
    for expected in ("--initial-policy strict", 'id = "007"', '["[::1]:8443"]', f"r.example/torch@{DIGEST}"):
        assert expected in text
    documents = list(filter(None, yaml.load_all(text, charts.LOADER)))
    assert charts.only(documents, "PersistentVolumeClaim")["spec"].get("storageClassName") == storage_class
    readme = (invitation / "README.txt").read_text()
    assert iso(token.expires_s) in readme
    assert 'tasks.image.repository: "r.example/torch"' in readme
    check_commands(readme)


def test_only_the_owner_patches_task_pods(invite, here, cluster):
    (here / "patch.yaml").write_text("tasks: {podPatch: {spec: {schedulerName: other}}}")
    assert "tasks.podPatch" in invite("a --cluster k3s --values patch.yaml", fails=True).err
    invitation = here / invite("clinic-5 --cluster k3s --values images.yaml").out.strip()
    shutil.copy(charts.HELM / "fl-site/ci/managed.yaml", invitation / "fl-site.yaml")
    result = install(cluster, invitation)
    assert (result.returncode, result.stderr) == (0, "")
    for expected in ('heart = "heart-db"', "[patch.spec]", "groups = [2000, "):
        assert expected in (cluster / "manifests").read_text()


def test_running_it_again_applies_the_owners_examples_and_tests_the_site(invite, here, cluster):
    facts = json.loads(invite("a b --cluster k3s --values images.yaml --namespace fl-{site} --out new --json").out)
    assert [(entry["site"], "token" in entry) for entry in facts] == [("a", False), ("b", False)]
    invitation = here / facts[1]["directory"]
    examples = (invitation / "fl-site.yaml").read_text().splitlines()
    uncommented = [line[1:] for line in examples if not line[2:3].isupper()]
    (invitation / "fl-site.yaml").write_text("\n".join(uncommented))
    (invitation / "token").unlink()
    state = {"INSTALLED": f"fl-site b {facts[1]['token_id']}", "ROLLOUT": "successfully rolled out"}
    result = install(cluster, invitation, "--wait", LOG=f"{PENDING}\nb has joined", **state)
    assert (result.returncode, result.stderr) == (7, "")
    assert "fingerprint" not in result.stdout
    text = (cluster / "manifests").read_text()
    for expected in ("[datasets.default]", '"nvidia.com/gpu" = "1"', "fl-site-cuda:", "namespace: fl-b-tasks"):
        assert expected in text


def test_rejoining_gives_an_installed_site_only_the_token(invite, here, cluster):
    plain = invite("a")
    assert "--cluster" in plain.err
    invite("a --cluster k3s", command="rejoin")
    installed = f"fl-site a {decode(plain.out).id}"
    result = install(cluster, here / "invitation-a", INSTALLED=installed)
    assert result.stdout.endswith("fingerprint of a: 0123-abcd\n")
    assert (cluster / "secret").read_text() == (here / "invitation-a/token").read_text()
    assert "helm" not in (cluster / "calls").read_text()
    refused = install(cluster, here / "invitation-a", INSTALLED=installed, LOG="the join token is not used: withdrawn")
    assert refused.returncode == 1
    assert "withdrawn" in refused.stderr


def test_the_script_changes_nothing_at_another_site_or_after_the_expiry(invite, here, cluster):
    invite("a --cluster k3s")
    assert "another release or site" in install(cluster, here / "invitation-a", INSTALLED="fl-site ab 1").stderr
    (cluster / "date").write_text(f"#!/bin/sh\necho {int(time.time()) + 25 * 3600}")
    (cluster / "date").chmod(0o755)
    assert "rejoin a --cluster k3s" in install(cluster, here / "invitation-a").stderr
    assert {call.split()[3] for call in (cluster / "calls").read_text().splitlines()} == {"get"}


def test_a_host_gets_commands_without_a_chart(invite, here):
    invite("a --cluster none")
    assert sorted(os.listdir("invitation-a")) == ["README.txt", "token"]
    check_commands((here / "invitation-a/README.txt").read_text())


def test_bad_input_creates_no_token_and_no_file(invite, here, centre):
    invite("old")
    (here / "invitation-kept").mkdir()
    events = centre.registry.events("old")
    for line, cause in {
        "a --cluster k3": "k3s",
        "a b": "--cluster",
        "a --values images.yaml": "--cluster",
        "a --out missing/token": "missing",
        "a --cluster none --values images.yaml": "do not apply",
        "a ../b --cluster k3s": "../b",
        "a b- --cluster k3s": "label",
        "a A --cluster k3s": "twice",
        "a old --cluster k3s": "fl server site rejoin",
        "a kept --cluster k3s": "invitation-kept",
        "a --cluster k3s --hours nan": "--hours",
        "a --cluster k3s --namespace x;y": "--namespace",
        "a --cluster k3s --out images.yaml": "images.yaml",
    }.items():
        assert cause in invite(line, fails=True).err, line
    assert "no site a" in invite("old a --cluster k3s", command="rejoin", fails=True).err
    assert "--cluster" in invite("old a --cluster k3s", command="rename", fails=True).err
    assert [record.site for record in centre.registry.all()] == ["old"]
    assert centre.registry.events("old") == events
    assert sorted(os.listdir()) == ["images.yaml", "invitation-kept"]


def test_the_operators_values_must_be_valid_and_leave_the_owners_rules_alone(invite, here, centre):
    for text, cause in {
        "policy: {initial: ''}": "cannot set policy",
        "networkPolicy: null": "cannot set networkPolicy",
        "storage: {persistent: false}": "cannot set storage.persistent",
        "tasks: {env: {A: b}}": "cannot set tasks.env",
        "tasks: null": "type object",
        "imag: {}": "did you mean image",
        "image: {tag: 1.10}": "image.tag",
        "image: {tag: latest}": "image.tag",
        "image: {digest: abc}": "image.digest",
        'image: {repository: "a\\nb: c"}': "image.repository",
        "gpu: {count: -1}": "gpu.count",
    }.items():
        (here / "bad.yaml").write_text(text)
        assert cause in invite("a --cluster k3s --values bad.yaml", fails=True).err, text
    assert not centre.registry.all()


def test_a_full_disk_leaves_no_partial_invitation(invite, monkeypatch):
    def refuse(*_, **__):
        raise StorageError("the disk is full")

    monkeypatch.setattr(invitation, "write_atomic", refuse)
    assert "fl server site rejoin" in invite("a --cluster k3s", fails=True).err
    assert os.listdir() == ["images.yaml"]


def test_the_notes_lead_to_an_approved_study_without_a_warning():
    text = notes("fl-site", "policy.initial=strict,storage.persistent=true")
    for expected in (
        "-c enrol",
        "--fingerprint",
        "datasets:",
        "site conformance",
        "study approve",
        "custom code waits",
    ):
        assert expected in text
    for unwanted in ("--home", "no custom code", "resources.requests"):
        assert unwanted not in text
    check_commands(text)


def test_both_containers_with_the_state_directory_need_no_home_option():
    pod = charts.only(charts.manifests("fl-site"), "Deployment")["spec"]["template"]["spec"]
    for container in (pod["initContainers"][-1], pod["containers"][0]):
        assert {"name": "FEDFLEET_SITE_HOME", "value": "/var/lib/fedfleet/site"} in container["env"]
