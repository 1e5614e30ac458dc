"""The result of ``fl server check-upgrade`` and ``fl site check-upgrade``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Literal, get_args

from fl.commands.output import print_rows
from fl.config.names import printable
from fl.errors import ConfigError

Effect = Literal["stops", "waits", "changes", "unchecked"]
"""``stops``: it fails until someone corrects it. ``waits``: it needs a decision or another upgrade."""


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """What the upgrade does to one subject, such as a run or a dataset."""

    effect: Effect
    subject: str
    detail: str


def print_findings(findings: Iterable[Finding], *, as_json: bool) -> int:
    """Print the findings, the gravest first, and return the command's exit status."""
    ordered = sorted(findings, key=lambda finding: get_args(Effect).index(finding.effect))
    rows = [(finding.effect, printable(finding.subject), printable(finding.detail)) for finding in ordered]
    is_ready = all(finding.effect != "stops" for finding in ordered)
    facts = {"ok": is_ready, "findings": [dataclasses.asdict(finding) for finding in ordered]}
    print_rows(facts, ("effect", "subject", "detail"), rows, as_json=as_json, prose=True)
    return 0 if is_ready else ConfigError.exit_status
