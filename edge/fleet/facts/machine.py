"""The facts that ``fl init fleet`` needs."""

from __future__ import annotations

import shlex

from pyinfra.api.facts import FactBase

from edge.fleet import tools
from edge.fleet.facts import cluster, gpu, host_setup, release, system
from edge.fleet.facts.base import MappingFact
from edge.fleet.facts.survey import Part


class Machine(MappingFact[str]):
    """The host's ``name`` and number of ``cpus``, and ``kubelet`` if one is running."""

    def command(self) -> str:
        """Print one line for each key."""
        return 'echo "name=$(uname -n)"; echo "cpus=$(nproc)"; grep -qsx kubelet /proc/*/comm && echo kubelet=yes; true'

    def process(self, output: list[str]) -> dict[str, str]:
        """Split the lines."""
        return dict(line.split("=", 1) for line in output if "=" in line)


class IsDirectory(FactBase[bool | None]):
    """Whether a path is a directory. Unlike ``FileOf``, it opens nothing, so the path may hold records."""

    def command(self, path: str) -> str:
        """Print yes or no."""
        return f"[ -d {shlex.quote(path)} ] && echo yes || echo no"

    def process(self, output: list[str]) -> bool:
        """Read the answer."""
        return output == ["yes"]


def parts(kubectls: list[str], directories: list[str]) -> list[Part]:
    """Return the facts about a host that is in no fleet file yet."""
    return [
        (Machine, {}),
        (system.OsRelease, {}),
        (host_setup.HostSetup, {}),
        (system.CgroupVersion, {}),
        (system.BootId, {}),
        (system.TextOf, {"path": tools.SIGNERS}),
        (release.InstalledParts, {}),
        (cluster.K3sState, {}),
        (cluster.SnapState, {"snap": "microk8s"}),
        (gpu.NvidiaGpus, {}),
        *((cluster.Nodes, {"kubectl": kubectl}) for kubectl in kubectls),
        *((IsDirectory, {"path": path}) for path in directories),
    ]
