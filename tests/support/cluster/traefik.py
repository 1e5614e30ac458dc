"""A real Traefik on this machine's loopback address, which reads the cluster's Ingresses and connects to its pods."""

import contextlib
import json
import os
import re
import subprocess
from pathlib import Path

from fl.system.network import ports
from tests.support.cluster.kube import CACHE, KUBECONFIG

VERSION = re.search(r"TRAEFIK_VERSION=(\S+)", Path(__file__).with_name("settings.sh").read_text())[1]
KINDS = (
    *("IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware", "MiddlewareTCP"),
    *("ServersTransport", "ServersTransportTCP", "TLSOption", "TLSStore", "TraefikService"),
)
"""The kinds that Traefik watches. Its package has no definitions of them."""
READ_TIMEOUT_S = 5
"""The time for sending a request. The default of 60 s would make the test of longer responses slow."""


def define_kinds(kube):
    for kind in KINDS:
        kube.define("traefik.io", "v1alpha1", kind)


@contextlib.contextmanager
def running(kube, log):
    """Run Traefik with the entry points and providers of K3s and MicroK8s, and yield its HTTP and HTTPS ports."""
    define_kinds(kube)
    ingress_class = {"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/ingress-controller"}}
    kube.apply(json.dumps({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", **ingress_class}))
    plain, secure = ports.free_port(), ports.free_port()
    argv = [
        CACHE / f"traefik-{VERSION}/bin/traefik",
        *("--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"),
        *("--providers.kubernetesIngress", "--providers.kubernetesCRD"),
        f"--entryPoints.web.address=127.0.0.1:{plain}",
        f"--entryPoints.websecure.address=127.0.0.1:{secure}",
        "--entryPoints.websecure.http.tls=true",
        f"--entryPoints.websecure.transport.respondingTimeouts.readTimeout={READ_TIMEOUT_S}s",
    ]
    env = {"PATH": os.environ["PATH"], "KUBECONFIG": str(KUBECONFIG)}
    with log.open("wb") as out, subprocess.Popen(argv, env=env, stdout=out, stderr=out) as process:
        try:
            yield plain, secure
        finally:
            process.kill()
            print(log.read_text())
