"""The hook that applies pipelines: its manifests, and its rendered script against a real control plane."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support import charts
from tests.support.charts import NEWEST, ROOT, manifests, of_kind, only, refusal
from tests.support.post import Certificate
from tests.support.real_centre import RealCentre

EXAMPLE = ROOT / "examples" / "gitops"
WEEKLY = 'schedule = "0 20 * * FRI"\n[run]\nrun = { rounds = 2 }\ntask = { name = "digits" }\n'
# Stands in for the two kubectl commands in the hook's log: exec runs here, and a Secret is a directory.
KUBECTL = r"""
kubectl() {
  if [ "$3" = exec ]; then shift 7; "$@"; return; fi
  cat > "$SECRET/token"
  printf %s "${8#--from-literal=ca.crt=}" > "$SECRET/ca.crt"
  chmod 440 "$SECRET"/*
}
"""


def pod_of(documents):
    return only(documents, "Job")["spec"]["template"]


def test_without_a_secret_there_is_no_hook_and_pipelines_do_not_restart_the_centre():
    with_pipelines = manifests("fl-server", "pipelines")
    without = manifests("fl-server", "pipelines", NEWEST, "--set-json", "pipelines=null")
    assert of_kind(without, "Job") == []
    assert only(with_pipelines, "Deployment") == only(without, "Deployment")


def test_a_definition_reaches_the_config_map_unchanged(tmp_path):
    text = '  description = "Größe: {{ .Values }} <&> \\" $(HOME)"\r\n[gate.votes]\nat_least = 1.0'
    (tmp_path / "file.toml").write_bytes(text.encode())
    options = ("--set-file", f"pipelines.definitions.007={tmp_path}/file.toml")
    documents = manifests("fl-server", "pipelines", NEWEST, *options, "--set", "pipelines.definitions.weekly=null")
    assert only(documents, "ConfigMap", "-pipelines")["data"] == {"007.toml": text}


def test_the_hook_reaches_only_dns_and_the_control_plane_and_has_none_of_the_centres_files():
    documents = manifests("fl-server", "pipelines")
    pod, policy = pod_of(documents), only(documents, "NetworkPolicy", "-pipelines")["spec"]
    assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    centre = only(documents, "NetworkPolicy", "fl-server")["spec"]
    dns, control = policy["egress"]
    assert {port["port"] for port in dns["ports"]} == {53}
    assert control == {"to": [{"podSelector": centre["podSelector"]}], "ports": [{"port": 8444, "protocol": "TCP"}]}
    (ingress,) = [rule for rule in centre["ingress"] if rule["ports"] == control["ports"]]
    assert {"podSelector": policy["podSelector"]} in ingress["from"]
    assert not any("persistentVolumeClaim" in volume for volume in pod["spec"]["volumes"])


def test_with_an_own_certificate_the_hook_verifies_the_public_name():
    values = "settings.control.certificate_file=/c,settings.control.public_url=https://fl.example.org:8444"
    pod = pod_of(manifests("fl-server", "pipelines", NEWEST, "--set", f"{values},pipelines.caKey="))
    script = pod["spec"]["containers"][0]["command"][-1]
    assert "FEDFLEET_TLS_SERVER_NAME='fl.example.org'" in script
    assert "ca.crt" not in script


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("pipelines.definitions.a=x", "set pipelines.existingSecret"),
        ("pipelines.existingSecret=s,control.enabled=false", "pipelines are applied through the control plane"),
        ("pipelines.existingSecret=s,settings.control.insecure_http=true", "only over TLS"),
        ("pipelines.existingSecret=s,pipelines.definitions.a.schedule=@daily", "pipelines/definitions/a"),
        ("pipelines.existingSecret=s,pipelines.definitions.a/b=x", "a/b"),
        ("pipelines.existingSecret=s,pipelines.project=a;b", "pipelines/project"),
    ],
)
def test_bad_values_are_refused(values, message):
    assert message in refusal("fl-server", "--set", values)


def test_the_argo_cd_and_flux_examples_use_the_same_chart_and_values():
    application = yaml.safe_load((EXAMPLE / "argocd" / "application.yaml").read_text())
    chart, _ = application["spec"]["sources"]
    release = only(list(yaml.safe_load_all((EXAMPLE / "flux.yaml").read_text())), "HelmRelease")["spec"]
    assert ROOT / chart["path"] == ROOT / release["chart"]["spec"]["chart"] == charts.HELM / "fl-server"
    (generator,) = yaml.safe_load((EXAMPLE / "kustomization.yaml").read_text())["configMapGenerator"]
    assert release["valuesFrom"] == [{"kind": "ConfigMap", "name": generator["name"]}]
    assert chart["helm"]["valueFiles"] == [f"$values/{file}" for file in generator["files"]] == ["$values/values.yaml"]


class Hook:
    """The hook's container as a local process, with its volumes as directories."""

    def __init__(self, directory, centre):
        self.directory, self.centre = directory, centre
        self.port = json.loads((centre.home.path / "control.json").read_text())["port"]
        self.secret = directory / "etc" / "access"
        for path in (self.secret, directory / "run"):
            path.mkdir(parents=True)
        self.env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
            "FL_FL_SERVER_SERVICE_HOST": "127.0.0.1",
        }

    def start(self, *options, **pipelines):
        file = self.directory / "values.json"
        values = {"pipelines": {"existingSecret": "gitops", **pipelines}, "control": {"port": self.port}}
        file.write_text(json.dumps(values))
        text = charts.text.__wrapped__("fl-server", "minimal", NEWEST, *options, "--values", str(file))
        documents = [document for document in yaml.safe_load_all(text) if document]
        pod = pod_of(documents)["spec"]
        (volume,) = [volume for volume in pod["volumes"] if volume["name"] == "pipelines"]
        data = only(documents, "ConfigMap", "-pipelines").get("data")
        self._mount({item["path"]: data[item["key"]] for item in volume.get("configMap", {}).get("items", ())})
        *shell, script = pod["containers"][0]["command"]
        for path, local in (("/etc/fedfleet", "etc"), ("/run/fedfleet", "run")):
            script = script.replace(path, str(self.directory / local))
        return subprocess.Popen(
            [*shell, script], env=self.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def run(self, *options, **values):
        process = self.start(*options, **values)
        log, _ = process.communicate(timeout=300)
        return process.returncode, log

    def create_secret(self, commands):
        script = KUBECTL + commands.replace("/var/lib/fedfleet/server", str(self.centre.home.path))
        env = {**self.env, "SECRET": str(self.secret), "FEDFLEET_SERVER_HOME": str(self.centre.home.path)}
        subprocess.run(["bash", "-euc", script], env=env, check=True, timeout=120)

    def applied(self):
        with self.centre.client() as client:
            return {row.name: (row.generation, row.author, row.source) for row in client.pipelines()}

    def _mount(self, files):
        """Lay out files as the kubelet does: as links into a hidden directory."""
        volume = self.directory / "etc" / "pipelines"
        shutil.rmtree(volume, ignore_errors=True)
        (volume / "..2026").mkdir(parents=True)
        (volume / "..data").symlink_to("..2026")
        for name, text in files.items():
            (volume / "..2026" / name).write_text(text)
            (volume / name).symlink_to(f"..data/{name}")


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(600)
def test_the_hook_waits_for_its_secret_then_applies_refuses_and_prunes_pipelines(tmp_path):
    centre = RealCentre(tmp_path, sites=0)
    try:
        hook, example = Hook(tmp_path / "pod", centre), ("--values", str(EXAMPLE / "values.yaml"))
        status, log = hook.run(timeoutS=1)
        assert (status, log.splitlines()[-1]) == (1, "fl: error: timed out after 1 s waiting for the Secret gitops")

        first = hook.start(*example)
        assert first.stdout.readline().startswith("The Secret gitops is missing")
        hook.create_secret("".join(re.findall(r"^  .*\n", log, re.MULTILINE)))
        log, _ = first.communicate(timeout=300)
        assert first.returncode == 0, log
        created = dict.fromkeys(("digits", "digits-monitor"), (1, "gitops", "helm/fl-system/fl"))
        assert hook.applied() == created

        status, log = hook.run(definitions={"valid": WEEKLY, "invalid": WEEKLY.replace("20 *", "25 *")})
        assert status == 2, log
        assert re.search(r"invalid\.toml: .*schedule", log), log
        assert hook.applied() == created

        authority = hook.secret / "ca.crt"
        trusted = authority.rename(tmp_path / "trusted.crt")
        authority.write_bytes(Certificate(tmp_path, "127.0.0.1").ca_file.read_bytes())
        status, log = hook.run(timeoutS=1)
        assert (status, "CERTIFICATE_VERIFY_FAILED" in log) == (1, True), log
        assert log.endswith("waiting for the control plane\n")
        assert hook.applied() == created
        trusted.replace(authority)

        status, log = hook.run()
        assert (status, hook.applied()) == (0, {}), log
    finally:
        centre.end()
