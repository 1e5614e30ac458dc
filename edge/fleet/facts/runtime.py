"""A fact for the doctor: container runtimes on a host other than those of K3s and MicroK8s."""

from __future__ import annotations

import re

from edge.fleet.facts.base import MappingFact

PROGRAMS = ("containerd", "dockerd", "crio", "podman")


class ContainerRuntimes(MappingFact[str]):
    """Versions by program name. The version is empty if it could not be parsed."""

    def command(self) -> str:
        """Print one line per installed runtime."""
        programs = " ".join(PROGRAMS)
        return (
            f'for p in {programs}; do command -v $p >/dev/null && echo "$p $($p --version 2>&1 | head -1)"; done; true'
        )

    def process(self, output: list[str]) -> dict[str, str]:
        """Take the first version number on each line."""
        found = {}
        for line in output:
            program, _, rest = line.partition(" ")
            if program in PROGRAMS:
                version = re.search(r"\d+\.\d+(\.\d+)?", rest)
                found[program] = version[0] if version else ""
        return found
