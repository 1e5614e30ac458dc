"""Invitations for Docker and Podman, and the systemd unit. ``e2e/test_container_site`` runs the container."""

import json
import re
import shutil
import subprocess
import tomllib

import pytest
import yaml

from edge.home import SiteFile
from fl.config import load
from tests.helm.test_invitation import DIGEST, centre, here, invite, new_centre  # noqa: F401
from tests.support import engines, pages
from tests.support.up import FL

# ruff: noqa: F811

KINDS = ("docker", "podman")


def service(folder):
    return yaml.safe_load((folder / "compose.yaml").read_text())["services"]["fedfleet"]


@pytest.mark.parametrize("kind", KINDS)
def test_only_the_private_token_file_has_the_token(kind, invite, here):
    invite(f"oslo --cluster {kind} --values images.yaml")
    files = {path.name: path for path in (here / "invitation-oslo").iterdir()}
    assert set(files) == {"README.txt", "compose.yaml", "site.toml", "token"}
    token = files.pop("token")
    assert token.stat().st_mode & 0o777 == 0o600
    assert not any(token.read_text().strip() in path.read_text() for path in files.values())
    assert service(token.parent)["image"] == f"r.example/torch@{DIGEST}"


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
