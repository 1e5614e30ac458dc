"""Operations that install and remove MicroK8s, with a pinned channel, no automatic refresh, and RBAC enabled."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.distros.microk8s import DATA, LAUNCH_CONFIGURATION, PROGRAM
from edge.fleet.facts.cluster import MicroK8sState, SnapState
from edge.fleet.facts.release import InstalledParts
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, FactError, blob, command, mark_installed, read_fact

SNAPD = "{ command -v snap >/dev/null || { echo 'the host has no snapd: apt-get install snapd' >&2; exit 1; }; }"

_SEEDED = "snap wait system seed.loaded"
"""On a new host, snapd refuses to install anything until it has set up the image's own snaps."""

_SYSCTL = "/etc/sysctl.d/10-microk8s.conf"
_CONFIGURATION = (f"{DATA}/args", f"{DATA}/certs/csr.conf.template", _SYSCTL)
"""The files that an administrator edits, and that the snap's hooks and add-ons rewrite or delete."""

_NOT_COPIED = (
    "common/run",
    "common/var/lib/containerd",
    "common/var/lib/kubelet",
    "common/default-storage",
    "common/var/run",
    "*/var/kubernetes/backend",
)
"""In the snap's directory: images, pods, the site's own volumes, and the database, which has the site's keys."""

_UNIT_OVERRIDES = "/etc/systemd/system/snap.microk8s.daemon-kubelite.service.d"
"""Deleted by snap/hooks/remove."""


@operation()
def installed(
    channel: str,
    snaps: Sequence[tuple[str, str]] = (),
    revision: str = "",
    missing: Sequence[str] = (),
    launch_configuration: str = "",
) -> Commands:
    """Install MicroK8s from the bundle's snaps or from a snap store channel.

    Args:
        channel: ``1.34/stable``.
        snaps: Digests of each snap's assertion and file, ``microk8s`` last. If empty, use the snap store.
        revision: Revision of the bundled MicroK8s snap. If empty, any installed revision is accepted.
        missing: Prerequisite snaps that are not bundled. The host must have them or be able to reach the store.
        launch_configuration: Text of the launch configuration for a first installation; empty for none.

    Raises:
        FactError: If a MicroK8s of another channel is present that the fleet did not install.
    """
    snap = read_fact(SnapState, snap="microk8s")
    is_managed = "microk8s" in read_fact(InstalledParts)
    if snaps and is_managed:
        is_wanted = snap is not None and revision in ("", snap.revision)
    else:
        is_wanted = snap is not None and snap.tracking == channel
    if snap and is_wanted and not snap.is_disabled:
        host.noop(f"microk8s {snap.version} is there")
        return
    if snap and not is_managed:
        raise FactError(f"microk8s {snap.tracking} was not installed by the fleet; set distro: existing for this site")
    if snap is None and launch_configuration:
        path = LAUNCH_CONFIGURATION
        write = f"umask 022 && mkdir -p $(dirname {path}) && rm -f {path} && cat > {path}"
        yield command(owner_files.writing([path], write), timeout_s=30, stdin=launch_configuration)
    if is_wanted:
        yield command("snap enable microk8s", timeout_s=300)
    elif snaps:
        offline = " && ".join(
            f"snap ack {blob(assertion)} && cp {blob(file)} {tools.HOME}/{file}.snap && "
            f"snap install --classic {tools.HOME}/{file}.snap && rm -f {tools.HOME}/{file}.snap"
            for assertion, file in snaps
        )
        prerequisites = " && ".join([SNAPD, _SEEDED, *(_require_snap(name, channel) for name in missing)])
        install = owner_files.writing(_CONFIGURATION, offline)
        yield command(f"{prerequisites} &&", mark_installed("microk8s"), install, timeout_s=900)
    elif snap:
        refresh = f"snap enable microk8s; snap refresh microk8s --channel={channel}"
        yield command(owner_files.writing(_CONFIGURATION, refresh), timeout_s=900)
    else:
        store = owner_files.writing(_CONFIGURATION, f"snap install microk8s --classic --channel={channel}")
        yield command(f"{SNAPD} && {_SEEDED} &&", mark_installed("microk8s"), store, timeout_s=900)


def _require_snap(name: str, channel: str) -> str:
    """Return shell text that fails with an explanation if a snap is missing and cannot be installed."""
    message = f"MicroK8s {channel} requires the snap {name}, which the host and the bundle lack: add it to snaps"
    known = f"snap list {name} >/dev/null 2>&1 || snap install {name}"
    return f"{{ {known} || {{ echo {shlex.quote(message)} >&2; exit 1; }}; }}"


@operation()
def held() -> Commands:
    """Hold automatic snap refreshes, which could restart the cluster during a round."""
    snap = read_fact(SnapState, snap="microk8s")
    if snap and snap.is_held:
        host.noop("microk8s is held")
        return
    yield command("snap refresh --hold microk8s", timeout_s=60)


@operation()
def running() -> Commands:
    """Start MicroK8s and wait until it is ready."""
    state = read_fact(MicroK8sState)
    if state and state.is_running:
        host.noop("microk8s runs")
        return
    message = "MicroK8s is not ready after 300 s; an air-gapped host needs the MicroK8s system images in the bundle"
    stopped = "MicroK8s did not start; see journalctl -u snapd.service"
    lines = [
        f"{PROGRAM} start",
        f"report=$({PROGRAM} status --wait-ready --timeout 300) || {{ echo {shlex.quote(message)} >&2; exit 1; }}",
        # The exit status is also 0 if MicroK8s is stopped (exit_if_stopped in scripts/wrappers/common/utils.py).
        f'case "$report" in *"is not running"*) echo {shlex.quote(stopped)} >&2; exit 1;; esac',
    ]
    yield command("; ".join(lines), timeout_s=360)


@operation()
def addons(addons: Sequence[str]) -> Commands:
    """Enable add-ons. They include ``rbac``, without which every pod has full permissions."""
    state = read_fact(MicroK8sState)
    missing = [name for name in addons if state is None or name not in state.addons]
    if not missing:
        host.noop("all add-ons are on")
        return
    for name in missing:
        enable = f"{PROGRAM} enable {name} && {PROGRAM} status --wait-ready --timeout 120"
        yield command(owner_files.writing(_CONFIGURATION, enable), timeout_s=300)


@operation()
def removed() -> Commands:
    """Remove MicroK8s and its data if the fleet installed it."""
    if "microk8s" not in read_fact(InstalledParts):
        host.noop("microk8s is not ours")
        return
    copies = owner_files.keep([_SYSCTL, _UNIT_OVERRIDES])
    copies += " && " + owner_files.keep_tree("/var/snap/microk8s", without=_NOT_COPIED)
    yield command(f"{copies} && snap remove --purge microk8s && rm -f {tools.INSTALLED}/microk8s", timeout_s=600)
