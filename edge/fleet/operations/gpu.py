"""Operations that set up NVIDIA GPUs: container toolkit, containerd runtime, RuntimeClass and node label."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.distros import k3s
from edge.fleet.facts.cluster import Nodes, Objects
from edge.fleet.facts.gpu import ContainerToolkit, NvidiaGpus
from edge.fleet.facts.release import InstalledParts
from edge.fleet.facts.system import BootId, FileOf
from edge.fleet.gpu import nvidia
from edge.fleet.gpu.nvidia import plugin_digest, plugin_values
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, FactError, blob, command, mark_installed, read_fact
from edge.fleet.operations.kube import digested

__all__ = [
    "check_driver",
    "labelled",
    "plugin_digest",
    "plugin_values",
    "require_runtime",
    "runtime",
    "runtime_class",
    "toolkit",
    "toolkit_removed",
]  # fmt: skip

RUNTIME_MARKER = f"{tools.HOME}/gpu-runtime"

_TOOLKIT_CONFIG = "/etc/nvidia-container-runtime/config.toml"
"""Rewritten in place by the ``postinst`` of ``nvidia-container-toolkit-base``."""


def check_driver(oldest: str, min_capability: str = "") -> None:
    """Check the host's NVIDIA driver before installing anything that depends on it.

    Args:
        oldest: Minimum driver version, such as ``550`` or ``550.54.15``.
        min_capability: Minimum compute capability, such as ``7.5``.

    Raises:
        FactError: If the driver is missing, or it or a GPU is too old.
    """
    found = read_fact(NvidiaGpus)
    if not found.devices:
        hint = f"install NVIDIA's driver {oldest} or newer, or set gpu: {{count: 0}}"
        hint += ", with values.gpu.count if the GPUs are in K3s agents"
        raise FactError(f"no GPU detected: {found.problem}; {hint}")
    driver, capabilities = found.devices[0].driver, [device.compute_capability for device in found.devices]
    if problem := nvidia.incompatibility(driver, capabilities, min_driver=oldest, min_capability=min_capability):
        raise FactError(problem)


@operation()
def toolkit(packages: Sequence[str] = ()) -> Commands:
    """Install the NVIDIA container toolkit.

    Args:
        packages: Digests of its Debian packages and their dependencies. If empty, install with apt.
    """
    installed = read_fact(ContainerToolkit)
    if installed:
        host.noop(f"toolkit {installed} is there")
        return
    apt = "apt-get -o DPkg::Lock::Timeout=120 install -y --no-install-recommends"
    if packages:
        files = [f"{tools.HOME}/{number:02}.deb" for number in range(len(packages))]
        copies = " && ".join(f"cp {blob(name)} {file}" for name, file in zip(packages, files, strict=True))
        missing = f"dpkg refused gpu_packages of the bundle; it needs all of {', '.join(nvidia.TOOLKIT_PACKAGES)}"
        # unattended-upgrades holds the lock for minutes after a first boot, and dpkg has no option to wait for it.
        attempt = f"report=$(LC_ALL=C dpkg -i {' '.join(files)} 2>&1)"
        wait_or_fail = f'*"locked by "*" process"*) sleep 5;; *) echo {shlex.quote(missing)} >&2; exit 1;;'
        dpkg_install = f'until {attempt}; do echo "$report" >&2; case "$report" in {wait_or_fail} esac; done'
        install = f"{copies} && {dpkg_install} && rm -f {' '.join(files)}"
    else:
        missing = "NVIDIA's package repository is not set up on this host, and the bundle has no gpu_packages"
        known = f"apt-cache show {nvidia.TOOLKIT} >/dev/null 2>&1"
        install = f"{{ {known} || {{ echo {shlex.quote(missing)} >&2; exit 1; }}; }} && {apt} {nvidia.TOOLKIT}"
    line = owner_files.writing([_TOOLKIT_CONFIG], f"export DEBIAN_FRONTEND=noninteractive; {install}")
    yield command(mark_installed("toolkit"), line, timeout_s=600)


@operation()
def runtime(distro: str, role: str = "server") -> Commands:
    """Ensure that containerd has the NVIDIA runtime. K3s detects it only at startup; MicroK8s always has it.

    Args:
        distro: ``k3s`` or ``microk8s``.
        role: The host's K3s role, ``server`` or ``agent``.
    """
    if distro != "k3s":
        host.noop("the runtime is part of its configuration")
        return
    if read_fact(FileOf, path=RUNTIME_MARKER) is not None:
        host.noop("the runtime is known")
        return
    has_runtime = f"grep -q nvidia {k3s.CONTAINERD}"
    restart = f"systemctl restart {k3s.unit(role)} && until {has_runtime}; do sleep 1; done"
    yield command(
        f"{{ {has_runtime} || {{ {restart}; }}; }} && mkdir -p {tools.HOME} && touch {RUNTIME_MARKER}", timeout_s=180
    )


@operation()
def require_runtime(containerd: str, handler: str, setup_command: str) -> Commands:
    """Check that the containerd of an existing cluster, which the fleet must not change, has the NVIDIA runtime.

    Args:
        containerd: Command that prints its configuration.
        handler: Name of the runtime handler.
        setup_command: Command that the cluster's owner must run if the runtime is missing.
    """
    if read_fact(FileOf, path=RUNTIME_MARKER) is not None:
        host.noop("the runtime is known")
        return
    missing = (
        f"the cluster's containerd has no runtime {handler}, and the fleet does not manage it; run: {setup_command}"
    )
    has_runtime = f"{containerd} 2>/dev/null | grep -qE {shlex.quote(f'runtimes.[^a-z]?{handler}([^a-z-]|$)')}"
    checked = f"{{ {has_runtime} || {{ echo {shlex.quote(missing)} >&2; exit 1; }}; }}"
    yield command(f"{checked} && mkdir -p {tools.HOME} && touch {RUNTIME_MARKER}", timeout_s=60)


@operation()
def runtime_class(kubectl: str, handler: str) -> Commands:
    """Ensure that the RuntimeClass ``nvidia`` exists. One that the fleet did not create is left unchanged.

    Args:
        kubectl: kubectl's command line (``edge.fleet.distros``).
        handler: Name of the NVIDIA runtime handler in containerd.
    """
    document, digest = digested(nvidia.runtime_class(handler))
    known = f"runtimeclass/{nvidia.RUNTIME_CLASS}"
    existing = read_fact(Objects, kubectl=kubectl, namespace="default", names=known)
    if known in existing and existing[known] in ("", digest):
        host.noop(f"{known} is there")
        return
    # A RuntimeClass' handler cannot be changed.
    delete = f"{kubectl} delete {known} --ignore-not-found"
    yield command(f"{delete} && {kubectl} apply -f -", timeout_s=90, stdin=document)


@operation()
def labelled(kubectl: str) -> Commands:
    """Label this host's node so that the NVIDIA device plugin is scheduled on it.

    Args:
        kubectl: kubectl's command line (``edge.fleet.distros``).
    """
    nodes, boot = read_fact(Nodes, kubectl=kubectl) or (), read_fact(BootId)
    local_nodes = [node for node in nodes if node.boot_id == boot]
    if any(node.takes_plugin for node in local_nodes or nodes):
        host.noop("the device plugin finds this node")
        return
    # Match on the boot id, because the node name can differ from the host name.
    jsonpath = f'{{range .items[?(@.status.nodeInfo.bootID=="{boot}")]}}{{.metadata.name}}{{end}}'
    find_node = f"n=$({kubectl} get nodes -o jsonpath={shlex.quote(jsonpath)})"
    missing = f"this host is not a cluster node; label the GPU nodes: kubectl label node NAME {nvidia.LABEL}=true"
    checked = f'{{ [ -n "$n" ] || {{ echo {shlex.quote(missing)} >&2; exit 1; }}; }}'
    yield command(
        f'{find_node} && {checked} && {kubectl} label node "$n" {nvidia.LABEL}=true --overwrite', timeout_s=60
    )


@operation()
def toolkit_removed() -> Commands:
    """Remove the toolkit if the fleet installed it."""
    if "toolkit" not in read_fact(InstalledParts):
        host.noop("the toolkit is not ours")
        return
    # Not apt-get, which also removes the owner's packages: those that depend on these, and unused ones with autoremove.
    uninstall = f"dpkg --remove {nvidia.TOOLKIT} {nvidia.TOOLKIT}-base"
    yield command(f"{uninstall} && rm -f {RUNTIME_MARKER} {tools.INSTALLED}/toolkit", timeout_s=600)
