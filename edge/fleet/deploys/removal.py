"""The deploy behind ``fl fleet remove``. It removes only what the fleet recorded as installed by itself."""

from __future__ import annotations

from pyinfra.api.deploy import deploy
from pyinfra.api.operation import operation

from edge.fleet import tools, upgrade
from edge.fleet.deploys import k3s_files, ownership, renewal, tcp
from edge.fleet.deploys.site import PLUGIN, PLUGIN_PART, host_desired_state
from edge.fleet.desired_state import DesiredState
from edge.fleet.facts.release import HelmRelease, InstalledParts
from edge.fleet.operations import gpu, helm, home, k3s, kube, microk8s
from edge.fleet.operations.command import Commands, command, read_fact


@deploy("Remove")
def remove(*, keeps_host: bool = False) -> None:
    """Remove the release, namespaces (with the site's keys), cluster, GPU toolkit, Helm and files.

    Args:
        keeps_host: Remove only the release and its namespaces, because another site uses the host.
    """
    desired = host_desired_state()
    site, kubectl = desired.site, desired.kubectl
    if not keeps_host:
        ownership.check_volumes(site)
    if desired.has_release:
        ownership.check_claims(desired)
        releases = [(site.release_name, site.namespace)]
        if not keeps_host and _has_installed_plugin(desired):
            releases.append((PLUGIN, PLUGIN))
        for release, namespace in releases:
            helm.uninstalled(
                name=f"helm: remove {release}", helm=desired.helm, release_name=release, namespace=namespace
            )
            kube.namespace_removed(name=f"cluster: remove namespace {namespace}", kubectl=kubectl, name_=namespace)
    if keeps_host:
        _await_deletion(name="cluster: wait for the volumes", patterns=ownership.volume_patterns(site))
        return
    renewal.remove()
    k3s.removed(name="cluster: remove K3s")
    microk8s.removed(name="cluster: remove MicroK8s")
    k3s.kernel_restored(name="host: restore kernel parameters", path=k3s_files.SYSCTL)
    tcp.restore()
    gpu.toolkit_removed(name="host: remove the toolkit")
    upgrade.system_helm_removed(name="host: remove helm")
    home.removed(name=f"host: remove {tools.HOME}")


@operation()
def _await_deletion(patterns: list[str]) -> Commands:
    """Give the provisioner time to delete volumes, which would otherwise prevent the removal of the cluster."""
    if patterns:
        remaining = f"$(ls -d {' '.join(patterns)} 2>/dev/null)"
        yield command(f'for i in $(seq 120); do [ -n "{remaining}" ] || break; sleep 1; done', timeout_s=180)


def _has_installed_plugin(desired: DesiredState) -> bool:
    """Return whether the device plugin is the fleet's. An owner's release can have the same name."""
    if PLUGIN_PART in read_fact(InstalledParts):
        return True
    release = read_fact(HelmRelease, helm=desired.helm, release=PLUGIN, namespace=PLUGIN)
    return release is not None and any(revision.digest for revision in release.revisions)
