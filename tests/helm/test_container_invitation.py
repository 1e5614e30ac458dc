"""Invitations for Docker and Podman, and the systemd unit. ``e2e/test_container_site`` runs the container."""

import dataclasses
import json
import math
import re
import shutil
import subprocess
import tomllib

import pytest
import yaml
from kubernetes.utils import parse_quantity

from edge.site_file import SiteFile
from fl.config import load
from fl.system.gpu import assigned_gpu
from tests.helm.test_invitation import DIGEST, centre, here, invite, new_centre  # noqa: F401
from tests.support import charts, engines, pages
from tests.support.up import FL

# ruff: noqa: F811

KINDS = ("docker", "podman")
UNITS = {"docker": set(), "podman": {"fedfleet-oslo.service"}}
ONLY_IN_PODS = {"FEDFLEET_NAMESPACE", "FEDFLEET_POD_NAME", "FEDFLEET_POD_UID", "FEDFLEET_POD_IP", "FEDFLEET_SITE_HOME"}


def service(folder):
    return yaml.safe_load((folder / "compose.yaml").read_text())["services"]["fedfleet"]


@pytest.mark.parametrize("kind", KINDS)
def test_only_the_private_token_file_has_the_token(kind, invite, here):
    invite(f"oslo --cluster {kind} --values images.yaml")
    files = {path.name: path for path in (here / "invitation-oslo").iterdir()}
    assert set(files) == {"README.txt", "compose.yaml", "site.toml", "token"} | UNITS[kind]
    token = files.pop("token")
    assert token.stat().st_mode & 0o777 == 0o600
    assert not any(token.read_text().strip() in path.read_text() for path in files.values())
    assert service(token.parent)["image"] == f"r.example/torch@{DIGEST}"


def mebibytes(quantity):
    return f"{math.ceil(parse_quantity(quantity) / 2**20)}m"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "values",
    [
        "{}",
        "{gpu: {count: 2}, logFormat: json, tasks: {resources: {limits: {cpu: 64, memory: 20G}}}}",
        "tasks: {resources: {requests: {cpu: 250m, memory: 5.5Gi}, limits: {cpu: 500m}}}",
        "tasks: {resources: {requests: {memory: '1e9'}, limits: {memory: 3072Mi}}}",
    ],
)
def test_the_container_has_the_settings_of_the_charts_pod(kind, values, invite, here, tmp_path):
    """A setting that is added to the pod fails here until the container has it too."""
    (tmp_path / "values.yaml").write_text(values)
    invite(f"oslo --cluster {kind} --values {tmp_path}/values.yaml")
    ours = service(here / "invitation-oslo")
    options = "--set=runner.mode=warm", f"--values={tmp_path}/values.yaml"
    documents = charts.manifests("fl-site", "minimal", charts.NEWEST, *options)
    pod = charts.only(documents, "Deployment")["spec"]["template"]["spec"]
    (container,) = pod["containers"]

    user, group = map(int, ours["user"].split(":"))
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": "no-new-privileges" not in ours["security_opt"],
        "privileged": ours["privileged"],
        "readOnlyRootFilesystem": ours["read_only"],
        "runAsNonRoot": user != 0,
        "capabilities": {"drop": ours["cap_drop"]},
    }
    assert {key: value for key, value in pod["securityContext"].items() if not key.startswith("fsGroup")} == {
        "runAsNonRoot": user != 0,
        "runAsUser": user,
        "runAsGroup": group,
        "seccompProfile": {"type": "RuntimeDefault"},  # an engine's default too
    }
    assert ours["stop_grace_period"] == f"{pod['terminationGracePeriodSeconds']}s"
    assert container["readinessProbe"]["httpGet"]["path"] in ours["healthcheck"]["test"]

    limits = dict(container["resources"]["limits"])
    assert ours["mem_limit"] == mebibytes(limits.pop("memory"))
    assert ours.get("cpus", ours.get("cpu_quota", 0) / 100_000) == float(parse_quantity(limits.pop("cpu", 0)))
    assert kind == "podman" or "cpus" not in ours  # Docker refuses more than the host has
    requested = ours["deploy"]["resources"]["reservations"]["devices"][0]["count"] if "deploy" in ours else 0
    assert requested + len(ours.get("devices", ())) == int(limits.pop("nvidia.com/gpu", 0))
    assert limits == {}
    sizes = {volume["name"]: volume.get("emptyDir", {}).get("sizeLimit") for volume in pod["volumes"]}
    assert ours["shm_size"] == mebibytes(sizes["shm"])
    assert ours["tmpfs"][0].startswith(f"/tmp:size={mebibytes(sizes['tmp'])},")

    of_image = dict(re.findall(r"\b([A-Z_]+)=(\S+)", pages.read("Containerfile").rpartition("\nENV ")[2]))
    variables = {entry["name"]: entry.get("value") for entry in container["env"] if entry["name"] not in ONLY_IN_PODS}
    assert variables.items() <= (of_image | ours["environment"]).items()
    assert (assigned_gpu.VARIABLE in ours["environment"]) == (assigned_gpu.VARIABLE in variables)

    settings = load(SiteFile, tomllib.loads((here / "invitation-oslo/site.toml").read_text()))
    of_pod = load(SiteFile, tomllib.loads(charts.only(documents, "ConfigMap")["data"]["site.toml"]))
    own = {key: getattr(settings, key) for key in ("id", "gateways", "health", "identity_secret")}
    assert settings == dataclasses.replace(of_pod, **own)


@pytest.mark.parametrize("limit", ["memory: lots", "memory: 0", "cpu: 2cores"])
def test_an_invalid_limit_is_refused_before_a_token_is_created(limit, invite, here):
    (here / "more.yaml").write_text(f"tasks: {{resources: {{limits: {{{limit}}}}}}}")
    assert "tasks.resources.limits" in invite("oslo --cluster docker --values more.yaml", fails=True).err
    invite("oslo --cluster docker")


def test_a_gpu_that_the_owner_adds_without_the_variable_is_expected_too(tmp_path, monkeypatch):
    monkeypatch.setattr(assigned_gpu, "DEVICES", tmp_path)
    monkeypatch.setenv("FEDFLEET_COMPOSE", "docker compose")
    assert not assigned_gpu.is_assigned()
    (tmp_path / "nvidia0").touch()
    assert assigned_gpu.is_assigned()
    monkeypatch.delenv("FEDFLEET_COMPOSE")
    assert not assigned_gpu.is_assigned()


def test_the_settings_are_valid_with_and_without_their_examples(invite, here):
    invite("oslo --cluster docker")
    text = (here / "invitation-oslo/site.toml").read_text()
    settings = load(SiteFile, tomllib.loads(text))
    assert (settings.id, settings.gateways) == ("oslo", ("[::1]:8443",))
    assert not settings.console.enabled
    complete = load(SiteFile, tomllib.loads(re.sub(r"(?m)^#(?=\S)", "", text)))
    assert complete.console.base_url == "https://localhost:8600"
    assert complete.proxy_credentials_file


def test_sites_with_similar_ids_get_separate_valid_projects(invite, here):
    sites = ("a.b", "a-b", "A_b", "c-")
    invite(f"{' '.join(sites)} --cluster podman")
    names = {yaml.safe_load((here / f"invitation-{site}/compose.yaml").read_text())["name"] for site in sites}
    assert len(names) == len(sites)
    assert all(re.fullmatch(r"[a-z0-9_-]*[a-z0-9]", name) for name in names)


def test_the_operator_is_warned_about_what_will_not_work(invite, here):
    (here / "more.yaml").write_text("gpu: {count: 2}\nstorage: {size: 5Gi}")
    warnings = " ".join(invite("oslo --cluster podman --values more.yaml").err.split())
    assert "must set the image in compose.yaml" in warnings
    assert "are ignored: storage.size " in warnings
    assert "cannot reach a gateway on loopback" in warnings
    assert service(here / "invitation-oslo")["devices"] == ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]
    assert "--namespace does not apply" in invite("rome --cluster docker --namespace fl", fails=True).err


@pytest.mark.extended
@pytest.mark.skipif(not engines.DOCKER_COMPOSE.exists(), reason="needs Docker Compose")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("has_options", [False, True])
def test_docker_compose_accepts_the_file(kind, has_options, invite, here):
    invite(f"St.Olav --cluster {kind} --values images.yaml")
    path = here / "invitation-St.Olav/compose.yaml"
    if has_options:
        path.write_text(re.sub(r"(?m)^( +)#(?=\S)", r"\1", path.read_text()))
    argv = [engines.DOCKER_COMPOSE, "config", "--format", "json"]
    done = subprocess.run(argv, cwd=path.parent, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    parsed = json.loads(done.stdout)["services"]["fedfleet"]
    assert [port["host_ip"] for port in parsed.get("ports", [])] == (["127.0.0.1"] if has_options else [])
    assert ("nvidia" in json.dumps(parsed)) == has_options


@pytest.mark.extended
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_guides_unit(tmp_path):
    name, unit = re.search(r"(?s)```ini (\S+\.service)\n(.*?)```", pages.read("docs/how-to/run-a-site.md")).groups()
    (tmp_path / name).write_text(unit.replace("/opt/fedfleet/bin/fl", FL))
    done = subprocess.run(["systemd-analyze", "verify", tmp_path / name], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert name not in done.stdout + done.stderr  # an unknown key or value is only a warning


@pytest.mark.extended
@pytest.mark.skipif(
    not all(map(shutil.which, ("systemd-analyze", "podman"))), reason="needs systemd-analyze and Podman"
)
def test_systemd_accepts_podmans_unit(invite, here, tmp_path):
    invite("oslo --cluster podman")
    unit = shutil.copy(here / "invitation-oslo/fedfleet-oslo.service", tmp_path)
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "fedfleet-oslo" not in done.stdout + done.stderr
