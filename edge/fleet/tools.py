"""Paths of the fleet's files on a host, and the Helm command line that operations use there."""

from __future__ import annotations

import shlex
from typing import Final

HOME: Final = "/var/lib/fedfleet"
"""The fleet's directory on a host: blobs, the chart, and markers for installed components."""

INSTALLED: Final = f"{HOME}/installed"
BLOBS: Final = f"{HOME}/blobs"
BUNDLE: Final = f"{HOME}/bundle"
SIGNERS: Final = "/etc/fedfleet/allowed_signers"

PROGRAMS: Final = f"{HOME}/bin"
"""Directory of the bundle's Helm. The host's own Helm may be a version with different flags."""

HELM_LOCK: Final = "/run/lock/fedfleet-helm"

HELM_OLDEST: Final = 4
"""Helm 3 has no ``--rollback-on-failure`` (pkg/cmd/upgrade.go of v3.21 and v4.1)."""

HELM_CHECKED_VERSION: Final = "4.1"
"""Newest Helm version whose flags and output this code was checked against."""

HELM_PROGRAM: Final = f"env PATH={PROGRAMS}:$PATH helm"
"""The bundle's Helm, or the host's own where the bundle has none."""


def helm(kubeconfig: str) -> str:
    """Helm's command line for a cluster."""
    return f"{HELM_PROGRAM} --kubeconfig {shlex.quote(kubeconfig)}"
