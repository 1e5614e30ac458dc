"""What earlier releases left on hosts. The fleet's state and its bundles have had only one format."""

from __future__ import annotations

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.release import InstalledParts
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, command, read_fact


@operation()
def system_helm_removed() -> Commands:
    """Remove the Helm binary that an earlier release installed in ``/usr/local/bin``."""
    if "helm" not in read_fact(InstalledParts):
        host.noop("helm is not ours")
        return
    path = "/usr/local/bin/helm"
    yield command(f"{owner_files.keep([path])} && rm -f {path} {tools.INSTALLED}/helm", timeout_s=30)
