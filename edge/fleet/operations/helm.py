"""Operations for Helm on a host: install the binary; install, upgrade, roll back and uninstall a release."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from pyinfra.api.command import PyinfraCommand
from pyinfra.api.exceptions import OperationError
from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.release import HelmRelease, HelmVersion, Release, Revision
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, FactError, blob, command, read_fact
from fl.protocol import handshake

TIMEOUT_S = 300
HISTORY = 5


@operation()
def program(version: str, sha256: str) -> Commands:
    """Install the bundle's Helm in its own directory, because the host's Helm may support different flags.

    Args:
        version: Helm's version, such as ``v4.1.4``.
        sha256: Digest of the binary.
    """
    if read_fact(HelmVersion) == version:
        host.noop(f"helm {version} is there")
        return
    target = f"{tools.PROGRAMS}/helm"
    install = f"install -D -m 755 {blob(sha256)} {target}.new && mv {target}.new {target}"
    yield command(owner_files.writing([target, f"{target}.new"], install), timeout_s=60)


def check_host_helm() -> None:
    """Check the host's own Helm. Called when the bundle contains none.

    Raises:
        FactError: If it has none, or one before version 4.
    """
    installed = read_fact(HelmVersion)
    if installed is None or int(installed.removeprefix("v").partition(".")[0]) < tools.HELM_OLDEST:
        found = f"helm {installed}" if installed else "no helm"
        raise FactError(
            f"the host has {found}, version {tools.HELM_OLDEST} is needed: "
            "add helm to bundle.yaml and rebuild the bundle"
        )


@operation()
def release(
    helm: str,
    release_name: str,
    namespace: str,
    chart: str,
    values: str,
    digest: str,
    timeout_s: int = TIMEOUT_S,
    waits: bool = True,
    options: Sequence[str] = (),
) -> Commands:
    """Install or upgrade a release, first recovering from an interrupted Helm operation.

    Args:
        helm: Helm's command line (``edge.fleet.tools.helm``).
        release_name: Name of the release.
        namespace: Its namespace, which must exist.
        chart: Path of the chart on the host.
        values: Path of the values file on the host.
        digest: Digest of chart, values and images (16 hexadecimal digits), stored in the release's description.
        timeout_s: How long the pods may take to become ready before Helm rolls back.
        waits: Whether Helm waits for the pods. False for a new site, whose approval can take any time.
        options: Further arguments for ``helm upgrade``.
    """
    state = read_fact(HelmRelease, helm=helm, release=release_name, namespace=namespace)
    if state and state.now.status == "deployed" and state.now.digest == digest:
        host.noop(f"{release_name} is at {digest}")
        return
    names = f"{shlex.quote(release_name)} -n {shlex.quote(namespace)}"
    if state and state.is_pending:
        yield _recovery(helm, names, state)
    wait = f"--wait --timeout {timeout_s}s --rollback-on-failure " if waits else ""
    wait += f"--history-max {HISTORY}"
    files = shlex.join([chart, "-f", values, *options])
    described = f"--description 'fedfleet {digest}'"
    name, _, namespace_options = names.partition(" ")
    yield _locked(
        f"{helm} upgrade --install {name} {files} {namespace_options} {wait} {described}", timeout_s=2 * timeout_s + 60
    )


@operation()
def rolled_back(
    helm: str, release_name: str, namespace: str, revision: int | None, timeout_s: int = TIMEOUT_S
) -> Commands:
    """Roll a release back to an earlier revision, or uninstall it if there was none.

    Args:
        helm: Helm's command line.
        release_name: Name of the release.
        namespace: Its namespace.
        revision: Target revision. ``None`` uninstalls the release.
        timeout_s: How long its pods may take.

    Raises:
        OperationError: If that revision is not in the history any more.
    """
    state = read_fact(HelmRelease, helm=helm, release=release_name, namespace=namespace)
    names = f"{shlex.quote(release_name)} -n {shlex.quote(namespace)}"
    if state is None:
        host.noop(f"there is no release {release_name}")
        return
    if revision is None:
        yield _locked(f"{helm} uninstall {names} --wait --timeout {timeout_s}s", timeout_s=timeout_s + 60)
        return
    target = next((entry for entry in state.revisions if entry.revision == revision), None)
    if target is None:
        raise OperationError(f"{release_name} has no revision {revision} any more")
    if state.now.status == "deployed" and (state.now.revision == revision or state.now.digest == target.digest != ""):
        host.noop(f"{release_name} is at revision {revision} or an identical one")
        return
    yield _locked(
        f"{helm} rollback {names} {revision} {_wait_for(target)}--timeout {timeout_s}s --history-max {HISTORY}",
        timeout_s=timeout_s + 60,
    )


@operation()
def uninstalled(helm: str, release_name: str, namespace: str, timeout_s: int = TIMEOUT_S) -> Commands:
    """Uninstall a release if it exists."""
    if read_fact(HelmRelease, helm=helm, release=release_name, namespace=namespace) is None:
        host.noop(f"there is no release {release_name}")
        return
    names = f"{shlex.quote(release_name)} -n {shlex.quote(namespace)}"
    yield _locked(f"{helm} uninstall {names} --wait --timeout {timeout_s}s", timeout_s=timeout_s + 60)


def _recovery(helm: str, names: str, state: Release) -> PyinfraCommand:
    """Recover from a ``pending-…`` status: roll back, or uninstall an unfinished first installation."""
    good = state.last_good
    if good is None:
        return _locked(f"{helm} uninstall {names} --wait --timeout 120s", timeout_s=180)
    return _locked(f"{helm} rollback {names} {good.revision} {_wait_for(good)}--timeout 120s", timeout_s=180)


def _wait_for(target: Revision) -> str:
    """Return the option to wait for the pods after a rollback. A site that the centre refuses never becomes ready."""
    is_site = target.chart.startswith("fl-site-")
    return "" if is_site and handshake.is_refused(handshake.UNSTATED_REVISION, target.app_version) else "--wait "


def _locked(line: str, *, timeout_s: int) -> PyinfraCommand:
    """Run Helm under a lock, because the Helm of a killed rollout may still be running on the host."""
    return command(f"flock -w {timeout_s} {tools.HELM_LOCK} {line}", timeout_s=timeout_s + 10)
