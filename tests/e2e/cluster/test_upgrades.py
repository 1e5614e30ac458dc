"""Changes of chart values, applied to the real API server. The pods of these releases never start."""

import contextlib
import json
import subprocess

import pytest
import yaml

from tests.support import charts
from tests.support.cluster import chart_values, traefik
from tests.support.cluster.kube import ROOT
from tests.support.cluster.sites import helm

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900), pytest.mark.extended]

RELEASED = "f28274a1"
TOLERATIONS = {"tolerations": [{"key": "spot", "operator": "Exists", "effect": "NoSchedule"}]}
SERVER = chart_values.merged(
    chart_values.of_cases("fl-server", "pipelines", "control", "api", "every-option"),
    {
        "service": {"nodePort": 30444},
        "gatewayApi": {"enabled": False},
        "control": {"gatewayApi": {"enabled": False}, "ingress": {"host": "unused.example.org"}},
        **TOLERATIONS,
        "vpa": {"enabled": False},
        "monitoring": {"serviceMonitor": {"enabled": False}, "prometheusRule": {"enabled": False}},
        "storage": {"storageClassName": "expandable"},
        "backup": {"storageClassName": "expandable"},
    },
)
SITE = chart_values.merged(
    chart_values.of_cases("fl-site", "console", "serving", "every-option", "dra"),
    {
        "policy": {"publicKey": ""},
        "priorityClassName": "",
        "tasks": TOLERATIONS,
        **TOLERATIONS,
        "storage": {"storageClassName": "expandable"},
        "serving": {"storage": {"storageClassName": "expandable"}},
    },
)
ALONG_WITH = {
    "storage.accessMode": {"control": {"api": {"enabled": False}}},
    "backup.enabled": {"backup": {"restore": ""}},
    "rosterAuthority.keyHere": {"rosterAuthority": {"publicKey": ""}},
    "ingress.host": {"ingress": {"acceptFixedName": True}},
    "addresses": {"ingress": {"acceptFixedName": True}},
    "control.enabled": {
        "control": {"api": {"enabled": False}, "ingress": {"enabled": False}},
        "pipelines": {"existingSecret": "", "definitions": None},
    },
    "runner.mode": {
        "tasks": {"autoSize": False, "appImages": None},
        "gpu": {"mode": "devicePlugin"},
    },
    "storage.persistent": {"serving": {"enabled": False}, "policy": {"serving": {"models": [], "keys": []}}},
    "networkPolicy.enabled": {"console": {"enabled": False}},
    "console.service.type": {"console": {"service": {"nodePort": 0}}},
    "notify.email.encryption": {"notify": {"email": {"user": ""}}},
    "notify.webhook.format": {"notify": {"webhook": {"url": ""}}},
    "serving.enabled": {"policy": {"serving": {"models": [], "keys": []}}},
    "serving.keda.enabled": {
        "serving": {"tls": {"existingSecret": "", "behindProxy": True}, "keda": {"hosts": ["models.example"]}}
    },
}
"""Further changes without which the chart refuses the change of a value as inconsistent."""
INVALID = {
    "fl-server": set(),
    "fl-site": {"policy.initial", "policy.publicKey", "data[0].readOnly", "data[2].name", "wheelhouse.volume"},
}
"""Changes that the chart would refuse in an installation too."""
FIXED = {"nameOverride", "fullnameOverride", "storage.storageClassName"}
REFUSED = {
    "fl-server": {*FIXED, "storage.accessMode", "backup.storageClassName"},
    "fl-site": {*FIXED, "serving.storage.storageClassName", "serving.storage.accessMode"},
}
"""Values of immutable fields of objects that cannot be replaced. The chart refuses them before any change."""


class Release:
    """A release in its own namespace."""

    def __init__(self, kube, folder, chart):
        self.kube, self.folder, self.chart, self.namespace = kube, folder, chart, f"upgrades-{chart}"

    def _arguments(self, values, chart=None):
        (self.folder / "values.json").write_text(json.dumps(values))
        return "fl", chart or charts.HELM / self.chart, "-n", self.namespace, "-f", self.folder / "values.json"

    def upgrade(self, values, *options, chart=None, check=True):
        options = ("--install", "--create-namespace", "--no-hooks", *options)
        return helm("upgrade", *self._arguments(values, chart), *options, check=check)

    def render(self, values):
        """Return the objects that an upgrade applies; ``None`` if the values are invalid together."""
        argv = [charts.tools.program(), "template", *self._arguments(values), "--no-hooks", "--kube-version", "1.34.3"]
        done = subprocess.run(argv, capture_output=True, text=True)
        if done.returncode:
            return None
        return [body for body in yaml.load_all(done.stdout, Loader=charts.LOADER) if body]

    def bind_claims(self):
        """Bind the claims to volumes of a class that allows expansion, because only then can their size change."""
        self.kube.apply(
            "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: expandable}, "
            "provisioner: example.org/none, allowVolumeExpansion: true}"
        )
        for claim in self.claims():
            spec, name = claim["spec"], claim["metadata"]["name"]
            volume = {
                "capacity": spec["resources"]["requests"],
                "claimRef": {"name": name, "namespace": self.namespace, "uid": claim["metadata"]["uid"]},
                "hostPath": {"path": "/nonexistent"},
                **{key: spec[key] for key in ("accessModes", "storageClassName")},
            }
            metadata = {"name": f"{self.namespace}-{name}", "labels": {"test": self.namespace}}
            self.kube.apply(
                json.dumps({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": volume})
            )
        self.kube.wait(lambda: all(it["status"]["phase"] == "Bound" for it in self.claims()), "bound claims")

    def claims(self):
        claims = self.kube.list("PersistentVolumeClaim", self.namespace)
        return [claim for claim in claims if claim["spec"].get("storageClassName") == "expandable"]

    def close(self):
        helm("uninstall", "fl", "-n", self.namespace, "--no-hooks", check=False)
        self.kube.delete("Namespace", self.namespace)
        for volume in self.kube.list("PersistentVolume", selector=f"test={self.namespace}"):
            self.kube.delete("PersistentVolume", volume["metadata"]["name"])


@pytest.fixture(scope="module", params=[("fl-server", SERVER), ("fl-site", SITE)], ids=["fl-server", "fl-site"])
def installed(request, kube, tmp_path_factory):
    """A release with nearly every object, which was installed with the last released chart and then upgraded."""
    (chart, values), folder = request.param, tmp_path_factory.mktemp("release")
    traefik.define_kinds(kube)
    with contextlib.closing(Release(kube, folder, chart)) as release:
        kube.wait_gone("Namespace", release.namespace)
        archive = subprocess.run(["git", "archive", RELEASED, f"helm/{chart}"], cwd=ROOT, capture_output=True)
        if not archive.returncode:  # a shallow clone lacks the commit
            subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
            old = folder / "helm" / chart
            release.upgrade(known(json.loads((old / "values.schema.json").read_text()), values), chart=old)
        release.upgrade(values)
        release.bind_claims()
        yield release, values


def known(node, value):
    """Return the values without those that a schema does not have."""
    if "properties" not in node:
        return value
    return {key: known(child, value[key]) for key, child in node["properties"].items() if key in value}


def test_each_value_can_change_in_an_upgrade_or_is_refused_by_name(installed):
    release, values = installed
    before, variants, rejected, invalid = release.render(values), {}, {}, set()
    for key, changed in chart_values.changes(charts.make.schema(release.chart), values):
        along = {name: table for name, table in ALONG_WITH.get(key, {}).items() if name in values}
        variants[key] = chart_values.merged(changed, along)
        if (after := release.render(variants[key])) is None:
            invalid.add(key)
        for body in after or ():
            if body not in before and (error := release.kube.dry_run(body)):
                rejected[key] = error
    assert invalid == INVALID[release.chart]
    assert [f"{key}: {error}" for key, error in rejected.items() if key not in REFUSED[release.chart]] == []
    for key in REFUSED[release.chart]:
        output = release.upgrade(variants[key], check=False)
        assert key in output
        assert "cannot change" in output


def test_a_release_returns_to_the_last_released_chart(installed):
    release, _ = installed
    first, *_, last = json.loads(helm("history", "fl", "-n", release.namespace, "-o", "json"))
    for revision in (first, last):
        helm("rollback", "fl", revision["revision"], "-n", release.namespace, "--no-hooks")
        labels = [it["metadata"]["labels"] for it in release.kube.list("Deployment", release.namespace, "apps/v1")]
        assert {it["helm.sh/chart"] for it in labels} == {revision["chart"]}
