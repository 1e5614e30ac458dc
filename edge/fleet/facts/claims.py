"""The fact that lists the PersistentVolumeClaims that a release did not create."""

from __future__ import annotations

import shlex

from edge.fleet.facts.base import TextFact

UNKNOWN = "UNKNOWN"
"""The value if kubectl fails. No claim has capitals in its name."""


class ForeignClaims(TextFact):
    """The names of a namespace's other claims, separated by spaces."""

    def command(self, kubectl: str, namespace: str, release: str) -> str:
        """List them. The selector also matches claims without the label."""
        options = ["-n", namespace, "-l", f"app.kubernetes.io/instance!={release}", "-o", "name"]
        return f"{kubectl} get pvc {shlex.join(options)} 2>/dev/null || echo {UNKNOWN}"

    def process(self, output: list[str]) -> str:
        """Remove the kind from each line."""
        return " ".join(line.rpartition("/")[2] for line in output)
