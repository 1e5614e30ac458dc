"""The operation that compares the images of the installed MicroK8s with those that the host has."""

from __future__ import annotations

import shlex

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet.distros.microk8s import DATA, MICROK8S, STORAGE_HELPER_IMAGE
from edge.fleet.facts.release import Images
from edge.fleet.facts.system_images import SystemImages
from edge.fleet.operations.command import Commands, command, read_fact

PULL_TIMEOUT_S = 900


@operation()
def present(addons: str) -> Commands:
    """Pull the system images that the bundle lacks, with containerd's proxy and mirrors, or fail with their names."""
    existing = read_fact(Images, ctr=MICROK8S.ctr)
    # Only a site that needs a new volume needs the helper (edge.fleet.placement).
    required = [name for name in read_fact(SystemImages, addons=addons) if name != STORAGE_HELPER_IMAGE]
    missing = [name for name in required if name not in existing]
    if not missing:
        host.noop("all system images are there")
        return
    message = (
        f"MicroK8s needs {', '.join(missing)}, which the bundle lacks and the host cannot pull; fix: add each to "
        "images in the bundle file, as {reference: NAME, only: microk8s} (or add images to kubernetes.ignore_preflight)"
    )
    pull = f"timeout {PULL_TIMEOUT_S} {MICROK8S.ctr} images pull --hosts-dir {DATA}/args/certs.d"
    pulls = " && ".join(f"{pull} {shlex.quote(name)} >/dev/null" for name in missing)
    yield command(
        f"set -a; . {DATA}/args/containerd-env;",
        f"{pulls} || {{ echo {shlex.quote(message)} >&2; exit 1; }}",
        timeout_s=PULL_TIMEOUT_S * len(missing) + 30,
    )
