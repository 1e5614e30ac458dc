"""The centre of the tests, installed into the cluster with its chart."""

import os
import shutil
import ssl
import subprocess

import httpx
import yaml

from fl.system.network import ports
from fl.system.processes import supervision
from tests.support import identity_provider as idp
from tests.support.cluster.kube import INNER, OUTER, ROOT, STATE
from tests.support.cluster.sites import by_digest, helm
from tests.support.post import Certificate

NAMESPACE = "fl-centre"
NODE_PORT = 30443
HOME = "/var/lib/fedfleet/server"
BACKUP_VOLUME = "centre-backup"
"""The name of the PersistentVolume for backups, and of its StorageClass."""
USER = 10001
"""What the images run as."""


class Centre:
    """The ``fl-server`` release, with a host volume, the gateway on a node port and the control plane in the cluster.

    Args:
        kube: The cluster.
        directory: For files.
        image: The centre's image, by digest.
        approval: How new sites are approved.
    """

    gateway = f"{INNER}:{NODE_PORT}"

    def __init__(self, kube, directory, image, approval="automatic"):
        self.kube, self.directory, self.image = kube, directory, image
        self.ca, self.token = directory / "centre.ca", directory / "centre.token"
        self.url, self.approval = "", approval
        self.provider_port = ports.free_port()

    def values(self, **more):
        oidc = {"issuer": f"https://{OUTER}:{self.provider_port}", "client_id": idp.CLIENT}
        return {
            "addresses": [self.gateway],
            "image": by_digest(self.image),
            "service": {"type": "NodePort", "nodePort": NODE_PORT},
            "enrolment": {"approval": self.approval},
            "rosterAuthority": {"keyHere": True},
            "resources": {"requests": {"cpu": "200m", "memory": "512Mi"}, "limits": {"memory": "2Gi"}},
            # Clients use the control plane's Service, so its certificate is issued for that address.
            "settings": {
                "control": {"public_url": self.url or "https://localhost"},
                "oidc": {**oidc, "roles": {"fl-admins": "admin"}},
            },
            "control": {"oidc": {"existingSecret": "oidc", "caKey": "ca.crt", "cidrs": [f"{OUTER}/32"]}},
            "backup": {"enabled": False},  # this cluster provisions no volumes
            **more,
        }

    def install(self, *options, **more):
        """Install or upgrade the chart."""
        file = self.directory / "centre.yaml"
        file.write_text(yaml.safe_dump(self.values(**more)))
        chart = ROOT / "helm/fl-server"
        return helm("upgrade", "--install", "fl-server", chart, "-n", NAMESPACE, "-f", file, *options)

    def create_volume(self, name, storage_class=""):
        """Create an empty PersistentVolume, replacing a released one of that name, and return its directory."""
        self.kube.delete("PersistentVolume", name)
        self.kube.wait_gone("PersistentVolume", name)
        directory = STATE / "volumes" / name
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        os.chown(directory, USER, USER)
        self.kube.apply(f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec:
  capacity: {{storage: 20Gi}}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: "{storage_class}"
  hostPath: {{path: {directory}}}
""")
        return directory

    def start(self):
        """Install it, wait until it is ready, and make an operator."""
        self.kube.wait_gone("Namespace", NAMESPACE)
        self.create_volume("centre")
        self.kube.apply(f"""
apiVersion: v1
kind: Namespace
metadata: {{name: {NAMESPACE}, labels: {{pod-security.kubernetes.io/enforce: restricted}}}}
""")
        # The Service's address is known only after installation; the first pod cannot start without the Secret.
        self.install()
        self.url = f"https://{self.address('fl-server')}:8444"
        self.install()
        given = {"client-secret": idp.SECRET, "ca.crt": Certificate(self.directory, OUTER).ca_file.read_text()}
        self.kube.core.create_namespaced_secret(NAMESPACE, {"metadata": {"name": "oidc"}, "stringData": given})
        self.wait_ready()
        # Readiness covers the gateway; the control plane starts a moment later.
        file = f"{HOME}/control/authorities.pem"
        self.ca.write_text(self.inside("sh", "-c", f"until [ -s {file} ]; do sleep 0.2; done; cat {file}"))
        self.inside("fl", "server", "user", "add", "operator", "--role", "admin", "--out", "/tmp/operator.token")
        self.inside("fl", "server", "user", "grant", "operator", "submit-code")
        token = self.inside("cat", "/tmp/operator.token")
        self.token.touch(mode=0o600)
        self.token.write_text(token)
        self.wait_responding()

    def wait_responding(self):
        """Wait until the control plane responds, which readiness does not cover."""
        self.kube.wait(self._answers, "the control plane responds", 180, [NAMESPACE])

    @property
    def asked(self):
        """The ``fl`` options that select this centre."""
        return ["--server", self.url, "--token-file", str(self.token), "--ca", str(self.ca)]

    def api(self, path, method="GET", **more):
        """Return the control plane's response."""
        headers = {"Authorization": f"Bearer {self.token.read_text().strip()}"}
        trust = ssl.create_default_context(cafile=str(self.ca))
        with httpx.Client(verify=trust, headers=headers, timeout=20) as client:
            return client.request(method, f"{self.url}{path}", **more)

    def _answers(self):
        try:
            return self.api("/api/v1/me").status_code == 200
        except httpx.HTTPError:
            return False

    def address(self, service):
        """The cluster's address of a Service."""
        return self.kube.get("Service", service, NAMESPACE)["spec"]["clusterIP"]

    def pod(self):
        """Its pod."""
        found = self.kube.pods(NAMESPACE, "app.kubernetes.io/component=server")
        return found[0] if found else None

    def is_ready(self):
        """Whether the pod of its newest revision is ready, and no other is there."""
        return bool(self.kube.ready_pod(NAMESPACE, "app.kubernetes.io/component=server"))

    def wait_ready(self, timeout_s=240):
        """Until it is ready, after an upgrade too."""
        self.kube.wait(self.is_ready, "the centre is ready", timeout_s, [NAMESPACE])

    def inside(self, *command, timeout_s=120):
        """What a command prints in the centre's pod."""
        return self.kube.run(
            NAMESPACE, self.pod()["metadata"]["name"], *command, container="server", timeout_s=timeout_s
        )

    def invite(self, site):
        """A join token."""
        return self.inside("fl", "server", "site", "invite", site).strip().splitlines()[-1]

    def wait_for_datasets(self, *sites):
        """Wait until these sites have reported their datasets, which a pod's readiness does not cover."""

        def have_reported():
            return set(sites) <= {offer["site"] for offer in self.api("/api/v1/datasets").json()}

        self.kube.wait(have_reported, f"the datasets of {sites}", 180, [NAMESPACE])

    def approve(self, site):
        """Approve a site as soon as it requests to join."""

        def asking():
            found = self.api(f"/api/v1/sites/{site}").json()
            return found.get("is_waiting") and found["fingerprint"]

        fingerprint = self.kube.wait(asking, f"{site} requests to join", 240, [f"fl-system-{site}"])
        self.api(f"/api/v1/sites/{site}/approve", "POST", json={"fingerprint": fingerprint}).raise_for_status()

    def start_fl(self, log, *words):
        """Start a command of ``fl`` against this centre, with its output in a file."""
        with log.open("wb") as out:
            return subprocess.Popen(
                [supervision.program("fl"), *map(str, words), *self.asked],
                stdout=out, stderr=out, env={**os.environ, "NO_COLOR": "1"},
            )  # fmt: skip

    def tell(self):
        """Return diagnostics for a failure message."""
        return self.kube.describe(NAMESPACE)

    def close(self):
        """Uninstall the centre and delete its resources."""
        helm("uninstall", "fl-server", "-n", NAMESPACE, "--wait=false", check=False)
        self.kube.delete("Namespace", NAMESPACE)
        for name in ("centre", BACKUP_VOLUME):
            self.kube.delete("PersistentVolume", name)
        self.kube.delete("StorageClass", BACKUP_VOLUME, version="storage.k8s.io/v1")
