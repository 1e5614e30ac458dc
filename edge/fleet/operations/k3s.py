"""Operations that install, start and remove a K3s server or agent without internet access."""

from __future__ import annotations

import hashlib
import shlex

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.distros.k3s import IMAGES, PROGRAM, SERVER, UNINSTALLERS
from edge.fleet.distros.k3s import unit as unit_of
from edge.fleet.facts.cluster import K3sState
from edge.fleet.facts.release import InstalledParts
from edge.fleet.facts.system import FileOf
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, FactError, blob, command, mark_installed, read_fact

APPLIED = f"{tools.HOME}/k3s-applied"
"""File with the digest of the configuration that K3s last started with. K3s reads its files only at startup."""

_INSTALLER_FILES = (
    PROGRAM,
    *(f"/usr/local/bin/{script}" for script in ("k3s-killall.sh", *UNINSTALLERS)),
    *(f"/etc/systemd/system/{unit}.service{suffix}" for unit in SERVER.units for suffix in ("", ".env")),
)
"""Files that ``install.sh`` replaces at every upgrade. The ``.env`` file is where owners configure a proxy."""

_LINKS = tuple(f"/usr/local/bin/{name}" for name in ("kubectl", "crictl", "ctr"))
"""The uninstaller deletes these if they are symbolic links, whatever they point to."""

_NOT_COPIED = (
    "agent/containerd",
    "agent/images",
    "data",
    "storage",
    "server/db/etcd",
    "server/db/state.db",
    "server/db/state.db-shm",
    "server/db/state.db-wal",
)
"""In the data directory: images, programs, the site's own volumes, and the database, which has the site's keys."""


@operation()
def airgap_images(file: str, sha256: str) -> Commands:
    """Copy the K3s air-gap images to the directory that K3s imports at startup."""
    path = f"{IMAGES}/{file}"
    existing = read_fact(FileOf, path=path)
    if existing and existing.sha256 == sha256:
        host.noop(f"{file} is there")
        return
    target = shlex.quote(path)
    copy = f"mkdir -p {IMAGES} && cp {blob(sha256)} {target}.part && mv {target}.part {target}"
    yield command(owner_files.writing([path, f"{path}.part"], copy), timeout_s=300)


@operation()
def installed(version: str, role: str, binary: str, script: str) -> Commands:
    """Install K3s from the bundle with the official installer, which also creates the uninstall script.

    Args:
        version: ``v1.34.1+k3s1``.
        role: ``server`` or ``agent``.
        binary: Digest of the K3s binary.
        script: Digest of the K3s ``install.sh``.

    Raises:
        FactError: If a different K3s is present that the fleet did not install.
    """
    state = read_fact(K3sState)
    is_managed = "k3s" in read_fact(InstalledParts)
    if state and state.version == version and state.role == role:
        host.noop(f"k3s {version} is there")
        return
    if state and not is_managed:
        raise FactError(f"k3s {state.version} was not installed by the fleet; set distro: existing for this site")
    install = (
        f"install -m 755 {blob(binary)} {PROGRAM}.new && mv {PROGRAM}.new {PROGRAM} && "
        f"INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true INSTALL_K3S_EXEC={role} sh {blob(script)} && "
        f"rm -f {APPLIED}"
    )
    line = owner_files.writing([*_INSTALLER_FILES, f"{PROGRAM}.new"], install)
    yield command(mark_installed("k3s"), line, timeout_s=300)


@operation()
def started(role: str, configuration: str) -> Commands:
    """Ensure that K3s is running, and restart it only if its configuration has changed.

    Args:
        role: ``server`` or ``agent``.
        configuration: All that K3s reads at its start, as one text.
    """
    content = f"{hashlib.sha256(configuration.encode()).hexdigest()}\n"
    state = read_fact(K3sState)
    applied = read_fact(FileOf, path=APPLIED)
    same = applied is not None and applied.sha256 == hashlib.sha256(content.encode()).hexdigest()
    if state and state.state == "active" and same:
        host.noop("k3s runs with this configuration")
        return
    unit = unit_of(role)
    yield command(
        f"systemctl enable {unit} && systemctl restart {unit} && mkdir -p {tools.HOME} && cat > {APPLIED}",
        timeout_s=300,
        stdin=content,
    )


@operation()
def removed() -> Commands:
    """Remove K3s and its data if the fleet installed it."""
    if "k3s" not in read_fact(InstalledParts):
        host.noop("k3s is not ours")
        return
    copies = [
        owner_files.keep([*_INSTALLER_FILES, "/etc/rancher/k3s", IMAGES], only=["!", "-path", SERVER.kubeconfig]),
        owner_files.keep_tree("/var/lib/rancher/k3s", without=_NOT_COPIED),
        owner_files.keep(_LINKS, only=["-type", "l", "!", "-lname", "k3s"]),
    ]
    yield command(" && ".join(copies), timeout_s=900)
    scripts = f"for s in {' '.join(UNINSTALLERS)}; do"
    uninstall = f'{scripts} [ -x "/usr/local/bin/$s" ] && "/usr/local/bin/$s"; done;'
    left = f"rm -rf /etc/rancher/k3s {PROGRAM} {APPLIED}"
    yield command(uninstall, f"{left} && rm -f {tools.INSTALLED}/k3s", timeout_s=300)


@operation()
def kernel(path: str, content: str, part: str = "sysctl") -> Commands:
    """Set and persist kernel parameters, saving the previous values as the installed part ``part``."""
    digest = hashlib.sha256(content.encode()).hexdigest()
    state = read_fact(FileOf, path=path)
    if state and state.sha256 == digest:
        host.noop("the kernel is set")
        return
    keys = " ".join(line.partition("=")[0] for line in content.splitlines())
    saved = f"{tools.INSTALLED}/{part}"
    file = shlex.quote(path)
    before = (
        f"mkdir -p {tools.INSTALLED} && {{ [ -e {saved} ] || sysctl {keys} > {saved}.new && mv {saved}.new {saved}; }}"
    )
    # Move the file into place last, so that its presence implies that the settings were applied.
    apply_and_save = f"cat > {file}.new && sysctl -q -p {file}.new && mv {file}.new {file}"
    line = owner_files.writing([path, f"{path}.new"], f"{before}; {apply_and_save}")
    yield command(line, timeout_s=60, stdin=content)


@operation()
def kernel_restored(path: str, part: str = "sysctl") -> Commands:
    """Restore the saved kernel parameters."""
    if part not in read_fact(InstalledParts):
        host.noop("the kernel is as it was")
        return
    saved = f"{tools.INSTALLED}/{part}"
    restore = f"rm -f {shlex.quote(path)}; sysctl -q -p {saved}; rm -f {saved}"
    yield command(f"{owner_files.keep([path])} && {{ {restore}; }}", timeout_s=60)
