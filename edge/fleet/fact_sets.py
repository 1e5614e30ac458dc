"""The sets of facts that the worker collects from a host in one round trip, for deploys, the gate and the doctor."""

from __future__ import annotations

from urllib.parse import urlsplit

from edge.fleet import smoke_data, task_gpus, tools
from edge.fleet.config import serving_config
from edge.fleet.deploys import k3s_files, ownership, renewal, tcp
from edge.fleet.deploys.site import PLUGIN, placement_facts, preflight_facts
from edge.fleet.desired_state import IDENTITY_SECRET, JOIN_SECRET, POLICY, DesiredState
from edge.fleet.distros import k3s
from edge.fleet.facts import certificates, cluster, gpu, network, pins, release, runtime, system, system_images
from edge.fleet.facts.survey import Part
from edge.fleet.operations import gpu_test
from edge.fleet.operations.gpu import RUNTIME_MARKER
from edge.fleet.operations.k3s import APPLIED


def survey(wanted: DesiredState) -> list[Part]:
    """Return the facts that the site's deploys depend on."""
    site = wanted.site
    parts: list[Part] = [
        (system.OsRelease, {}),
        (system.CgroupVersion, {}),
        (system.DiskOf, {"path": tools.HOME}),
        (system.MainMemory, {}),
        (system.Clock, {}),
        (release.InstalledParts, {}),
        (release.Blobs, {}),
        (release.HelmVersion, {}),
        (release.Images, {"ctr": wanted.distro.ctr}),
        (pins.PinnedImages, {"ctr": wanted.distro.ctr}),
        (certificates.CertificateEnds, {"paths": " ".join(wanted.distro.certificates)}),
        (cluster.Nodes, {"kubectl": wanted.kubectl}),
    ]
    parts += [(system.FileOf, {"path": path}) for path in _files(wanted)]
    if site.distro == "k3s":
        parts += [(cluster.K3sState, {})]
    elif site.distro == "microk8s":
        parts += [(cluster.SnapState, {"snap": "microk8s"}), (cluster.MicroK8sState, {})]
        parts += [(system_images.SystemImages, {"addons": " ".join(site.kubernetes.addons)})]
    if site.gpu.count:
        parts += [(gpu.NvidiaGpus, {}), (gpu.ContainerToolkit, {}), (system.BootId, {})]
    if wanted.has_release:
        parts += _of_release(wanted) + placement_facts(wanted)
    parts += preflight_facts(wanted)
    return [part for number, part in enumerate(parts) if part not in parts[:number]]


def health(wanted: DesiredState) -> list[Part]:
    """Return the facts for the health gate."""
    site = wanted.site
    scope = {"kubectl": wanted.kubectl, "namespace": site.namespace}
    servers = f"app.kubernetes.io/instance={site.release_name},app.kubernetes.io/component=serving"
    serving: list[Part] = [(cluster.ServingPods, {**scope, "selector": servers})] if site.is_serving else []
    names = f"secret/{IDENTITY_SECRET} secret/{JOIN_SECRET}"
    nodes: list[Part] = [(cluster.Nodes, {"kubectl": wanted.kubectl})] if site.gpu.count else []
    return [
        *nodes,
        (cluster.Pods, {**scope, "selector": _selector(wanted)}),
        *serving,
        (release.HelmRelease, {"helm": wanted.helm, "release": site.release_name, "namespace": site.namespace}),
        (cluster.Objects, {"kubectl": wanted.kubectl, "namespace": site.namespace, "names": names}),
    ]


def joining(wanted: DesiredState) -> list[Part]:
    """Return the facts about a site's pending join request."""
    site = wanted.site
    selector = _selector(wanted)
    return [(cluster.JoiningKeys, {"kubectl": wanted.kubectl, "namespace": site.namespace, "selector": selector})]


def examination(
    wanted: DesiredState, *, addresses: tuple[str, ...], proxy: str | None, authorities: str = ""
) -> list[Part]:
    """Return the doctor's additional facts, which are slower and write temporary files.

    Args:
        wanted: The site's desired state.
        addresses: The gateway's addresses.
        proxy: URL of the site's proxy.
        authorities: The centre's CA certificates, in PEM format. If empty, the gateway's certificate is not verified.
    """
    used, reach = wanted.proxy, {"proxy": proxy or "", "authorities": authorities}
    if used.secret:
        reach["read_secret"] = cluster.secret_value_command(
            wanted.kubectl, wanted.site.namespace, used.secret, used.key
        )
    host = urlsplit(proxy or f"//{addresses[0]}").hostname
    parts: list[Part] = [
        (system.Mtu, {}),
        (system.DiskSpeed, {"path": tools.HOME}),
        (runtime.ContainerRuntimes, {}),
        (gpu.NvidiaGpus, {}),
        (network.Resolves, {"host": host}),
        *((network.Reaches, {"address": address, **reach}) for address in addresses),
        *((system.FileOf, {"path": mount.path}) for mount in wanted.site.data),
    ]
    if wanted.distro.authority:
        parts.append((certificates.CertificateAuthority, {"path": wanted.distro.authority}))
    return parts


def _objects(desired: DesiredState, namespace: str, *names: str) -> list[Part]:
    return [(cluster.Objects, {"kubectl": desired.kubectl, "namespace": namespace, "names": name}) for name in names]


def _of_release(desired: DesiredState) -> list[Part]:
    site = desired.site
    namespaces = [f"namespace/{site.namespace}"] + ([f"namespace/{PLUGIN}"] if task_gpus.are_used(site) else [])
    own = [f"secret/{JOIN_SECRET}", f"secret/{IDENTITY_SECRET}"] + ([f"configmap/{POLICY}"] if desired.policy else [])
    if token := serving_config.token_secret(desired.parsed_values):
        own += [f"secret/{token[0]}"]
    parts = _objects(desired, "default", *namespaces) + _objects(desired, site.namespace, *own)
    parts += health(desired)
    if (proxy := desired.proxy).secret:
        secret = {"namespace": site.namespace, "secret": proxy.secret, "key": proxy.key}
        parts += [(cluster.SecretDigest, {"kubectl": desired.kubectl, **secret})]
    parts += [(system.TextOf, {"path": f"{tools.HOME}/values-{site.release_name}.yaml"})]
    if task_gpus.are_used(site):
        parts += _objects(desired, "default", "runtimeclass/nvidia")
        plugin = {"helm": desired.helm, "release": PLUGIN, "namespace": PLUGIN}
        parts += [(release.HelmRelease, plugin)]
    return parts


def _selector(desired: DesiredState) -> str:
    """Select the release's pods, except for the model servers, which an autoscaler adds and removes."""
    selector = f"app.kubernetes.io/instance={desired.site.release_name}"
    return f"{selector},app.kubernetes.io/component!=serving" if desired.site.is_serving else selector


def _files(desired: DesiredState) -> list[str]:
    site = desired.site
    files = [f"{tools.BUNDLE}/bundle.json"] if desired.signers else []
    if desired.has_release:
        files += [f"{tools.HOME}/values-{site.release_name}.yaml"]
    if site.distro != "existing":
        files += [renewal.SERVICE_FILE, renewal.TIMER_FILE]
    if site.smoke_data:
        files += [smoke_data.FILE]
    if tcp.is_tuned(site):
        files += [tcp.SYSCTL]
    if site.distro == "k3s":
        files += [k3s_files.CONFIG, k3s_files.REGISTRIES, APPLIED, k3s.CREDENTIALS, k3s.ENCRYPTION]
        if site.kubernetes.hardened:
            files += [k3s_files.SYSCTL]
            files += [k3s_files.PSA, k3s_files.AUDIT] if site.kubernetes.role == "server" else []
        if airgap := desired.first("k3s-images"):
            files += [f"{k3s.IMAGES}/{airgap.name}"]
    if site.distro == "microk8s":
        files += ownership.PREFERRED_LAUNCH_CONFIGURATIONS
    if task_gpus.are_used(site):
        files += [RUNTIME_MARKER, gpu_test.MARKER, f"{tools.HOME}/values-{PLUGIN}.yaml"]
    return files
