"""Generate the K3s configuration files from a site's fleet file entry, without I/O. Used by ``deploys.site``.

Hardening follows K3s' own guide: https://docs.k3s.io/security/hardening-guide.
"""

from __future__ import annotations

from typing import Any

import yaml

from edge.fleet import gpu as gpus
from edge.fleet.config.site_config import GpuConfig, KubernetesConfig
from edge.fleet.distros.k3s import CONFIG, REGISTRIES, SERVER_FILES
from edge.fleet.gpu import nvidia

__all__ = ["AUDIT", "AUDIT_TEXT", "CONFIG", "PSA", "PSA_TEXT", "REGISTRIES", "SYSCTL", "SYSCTL_TEXT", "config_text",
           "registries_text", "startup_config"]  # fmt: skip

SYSCTL = "/etc/sysctl.d/90-kubelet.conf"
PSA = f"{SERVER_FILES}/psa.yaml"
AUDIT = f"{SERVER_FILES}/audit.yaml"
AUDIT_LOG = f"{SERVER_FILES}/logs/audit.log"

SYSCTL_TEXT = """\
vm.panic_on_oom=0
vm.overcommit_memory=1
kernel.panic=10
kernel.panic_on_oops=1
"""
"""Kernel parameters that a kubelet with protect-kernel-defaults requires."""

AUDIT_TEXT = """\
apiVersion: audit.k8s.io/v1
kind: Policy
rules:
- level: Metadata
"""

PSA_TEXT = """\
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults:
      enforce: restricted
      enforce-version: latest
      audit: restricted
      audit-version: latest
      warn: restricted
      warn-version: latest
    exemptions:
      usernames: []
      runtimeClasses: []
      namespaces: [kube-system, nvidia-device-plugin]
"""


def config_text(
    kubernetes: KubernetesConfig, *, site: str, encrypts: bool | None = None, gpu: GpuConfig | None = None
) -> str:
    """Return the text of the K3s ``config.yaml``.

    Args:
        kubernetes: The site's cluster.
        site: The site's id.
        encrypts: Whether Secrets are encrypted at rest; defaults to the fleet file's setting.
        gpu: The host's GPUs.
    """
    server = kubernetes.role == "server"
    labels = [f"fedfleet/site={site}"]
    if not server and gpu is not None and gpu.count and gpu.vendor == "nvidia":
        labels += [f"{nvidia.LABEL}=true"]  # servers are labelled with kubectl, which agents cannot use
    config: dict[str, Any] = {"node-label": labels}
    if gpu is not None and gpu.count and gpus.VENDORS[gpu.vendor].has_group:
        config["nonroot-devices"] = True
    kubelet = []
    if kubernetes.hardened:
        config["protect-kernel-defaults"] = True
        kubelet += ["streaming-connection-idle-timeout=5m"]
    if server:
        config |= {"write-kubeconfig-mode": "0600", "disable": ["traefik", "servicelb"]}
        config["secrets-encryption"] = kubernetes.encrypt_secrets if encrypts is None else encrypts
        ranges = {"cluster-cidr": kubernetes.pod_cidr, "service-cidr": kubernetes.service_cidr}
        config |= {key: cidr for key, cidr in ranges.items() if cidr}
        api = ["event-ttl=15m0s"] if kubernetes.low_write else []
        if kubernetes.hardened:
            api += [
                f"admission-control-config-file={PSA}",
                f"audit-policy-file={AUDIT}",
                f"audit-log-path={AUDIT_LOG}",
                "audit-log-maxage=30",
                "audit-log-maxbackup=10",
                "audit-log-maxsize=100",
            ]
            config["kube-controller-manager-arg"] = ["terminated-pod-gc-threshold=10"]
        if api:
            config["kube-apiserver-arg"] = api
        if kubernetes.low_write:
            config["disable"] = [*config["disable"], "metrics-server"]
            kubelet += ["node-status-update-frequency=1m"]
    else:
        config |= {"server": kubernetes.server, "token-file": kubernetes.agent_token_file}
    if kubelet:
        config["kubelet-arg"] = kubelet
    text: str = yaml.safe_dump(config, sort_keys=True)
    return text


def registries_text(kubernetes: KubernetesConfig) -> str:
    """Return the text of the K3s ``registries.yaml``, or an empty string if there are no mirrors."""
    if not kubernetes.registries:
        return ""
    text: str = yaml.safe_dump(dict(kubernetes.registries), sort_keys=True)
    return text


def startup_config(
    kubernetes: KubernetesConfig,
    *,
    site: str,
    version: str,
    encrypts: bool | None = None,
    gpu: GpuConfig | None = None,
) -> str:
    """Return everything that K3s reads at startup. K3s must be restarted when this changes."""
    hardened = PSA_TEXT + AUDIT_TEXT + SYSCTL_TEXT if kubernetes.hardened else ""
    return (
        version
        + config_text(kubernetes, site=site, encrypts=encrypts, gpu=gpu)
        + registries_text(kubernetes)
        + hardened
    )
