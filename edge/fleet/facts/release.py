"""Facts about the site's Helm release, its images, and the files and markers that the fleet keeps on the host."""

from __future__ import annotations

import dataclasses
import json
import re
import shlex
from typing import Any

from pyinfra.api.facts import FactBase

from edge.fleet import tools
from edge.fleet.facts.base import MappingFact

PENDING = ("pending-install", "pending-upgrade", "pending-rollback")


@dataclasses.dataclass(frozen=True, slots=True)
class Revision:
    """One revision of a release."""

    revision: int
    status: str
    chart: str
    app_version: str
    digest: str
    """Digest of chart, values and images, from the description; empty if the fleet did not create the revision."""


@dataclasses.dataclass(frozen=True, slots=True)
class Release:
    """A release with its history, oldest first."""

    revisions: tuple[Revision, ...]

    @property
    def now(self) -> Revision:
        """The latest revision."""
        return self.revisions[-1]

    @property
    def is_pending(self) -> bool:
        """Whether an operation is unfinished: Helm was killed or is still running."""
        return self.now.status in PENDING

    @property
    def last_good(self) -> Revision | None:
        """The deployed revision, or else the most recently superseded one."""
        latest = {revision.status: revision for revision in self.revisions}
        return latest.get("deployed", latest.get("superseded"))


class HelmRelease(FactBase[Release | None]):
    """History of a release; ``None`` if there is none, or no Helm."""

    def command(self, helm: str, release: str, namespace: str) -> str:
        """Run ``helm history``, which reports status, versions and description together."""
        names = f"{shlex.quote(release)} -n {shlex.quote(namespace)}"
        return f"timeout 30 {helm} history {names} --max 10 -o json 2>/dev/null || true"

    def process(self, output: list[str]) -> Release | None:
        """Parse the history. A rollback inherits the digest of its target revision."""
        try:
            entries: list[dict[str, Any]] = json.loads("\n".join(output) or "[]")
        except ValueError:
            return None
        digests: dict[int, str] = {}
        revisions = []
        for entry in sorted(entries, key=lambda entry: int(entry["revision"])):
            number, description = int(entry["revision"]), entry.get("description", "")
            digest_match = re.search(r"fedfleet ([0-9a-f]{16})", description)
            rollback = re.search(r"Rollback to (\d+)", description)
            digests[number] = digest_match[1] if digest_match else digests.get(int(rollback[1]), "") if rollback else ""
            revisions.append(
                Revision(number, entry["status"], entry.get("chart", ""), entry.get("app_version", ""), digests[number])
            )
        return Release(tuple(revisions)) if revisions else None


class HelmVersion(FactBase[str | None]):
    """Version of the Helm that the fleet uses on the host; ``None`` without one."""

    def command(self) -> str:
        """Print only the version, without the commit."""
        return f"{tools.HELM_PROGRAM} version --template '{{{{.Version}}}}' 2>/dev/null || true"

    def process(self, output: list[str]) -> str | None:
        """Return the version, such as ``v4.1.4``."""
        return output[0].strip() or None


class Images(MappingFact[str]):
    """Images that containerd has: digest by reference."""

    def command(self, ctr: str) -> str:
        """Print the full table, because ``ls -q`` omits the digests."""
        return f"{ctr} images ls 2>/dev/null || true"

    def process(self, output: list[str]) -> dict[str, str]:
        """Parse rows of ``REF TYPE DIGEST SIZE …``."""
        rows = [line.split() for line in output]
        return {row[0]: row[2] for row in rows if len(row) > 3 and row[2].startswith("sha256:")}


class Blobs(MappingFact[int]):
    """Sizes of the complete and partial bundle files on the host, by name."""

    def command(self) -> str:
        """List names and sizes. Partial files end in ``.part``."""
        return f"cd {tools.BLOBS} 2>/dev/null && stat -c '%n %s' -- * 2>/dev/null; true"

    def process(self, output: list[str]) -> dict[str, int]:
        """Parse lines of name and size."""
        rows = [line.rsplit(" ", 1) for line in output]
        return {row[0]: int(row[1]) for row in rows if len(row) == 2 and row[1].isdigit()}


class InstalledParts(FactBase[frozenset[str]]):
    """The components that the fleet installed, each recorded before installation. Only these may be removed."""

    def command(self) -> str:
        """List the marker files, one per component."""
        return f"ls {tools.INSTALLED} 2>/dev/null || true"

    @staticmethod
    def default() -> frozenset[str]:
        """Return no components."""
        return frozenset()

    def process(self, output: list[str]) -> frozenset[str]:
        """Return the marker names."""
        return frozenset(line.strip() for line in output if line.strip())
