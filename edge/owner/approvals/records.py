"""What a site stores beside a study and an approval."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping
from typing import Any, Literal

FORMAT = 1

Standing = Literal["pending", "allowed", "refused"]
"""The state of a study without a decision. ``allowed``: by the policy. ``refused``: at a site without approvals."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Coverage:
    """What a review showed, and so what its approval covers."""

    gaps: frozenset[str] = frozenset()
    """The keys of ``policy_gaps.items``."""
    dataset_id: str = ""
    """See ``dataset_identity``. Empty if no dataset was on offer."""
    path: str = ""
    removals: frozenset[str] = frozenset()
    """The removals that the signed datasets file already had."""
    change: str = ""
    """A digest of the study's ``held_studies.Hold``, so that an approval releases only the change that was shown."""

    @property
    def digest(self) -> str:
        return hashlib.sha256(json.dumps(self.to_json(), sort_keys=True).encode()).hexdigest()

    @property
    def token(self) -> str:
        """The value of ``fl site study approve --reviewed``."""
        return self.digest[:24]

    def to_json(self) -> dict[str, Any]:
        fields = dataclasses.asdict(self)
        return fields | {"format": FORMAT, "gaps": sorted(self.gaps), "removals": sorted(self.removals)}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Coverage:
        if fields["format"] != FORMAT:
            raise ValueError("unknown format")
        return cls(
            gaps=frozenset(map(str, fields["gaps"])),
            dataset_id=fields["dataset_id"],
            change=fields["change"],
            path=fields["path"],
            removals=frozenset(map(str, fields["removals"])),
        )


LOST = Coverage(dataset_id="lost")
"""Covers nothing, because no dataset has this id."""
SUSPENDED = "suspended"
"""Takes the place of the dataset's id in a suspended approval, with the same effect."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Notes:
    """What the gate found at a study's latest request. No approval depends on it."""

    gaps: list[str] = dataclasses.field(default_factory=list)
    """The keys of ``policy_gaps.items``."""
    dataset_id: str = ""
    path: str = ""
    app: str = ""
    """The bundle's digest, which the scope of a built-in task omits."""
    files: str = ""
    """A digest of the policy and the datasets file."""
    personalisation: str = ""
    """The method in ``[personalisation]``, if any."""
    exceeded_s: float | None = None
    """The ``at_s`` of an approval that did not cover the request."""
    was_always_held: bool = False
    """Whether every request so far waited because of a related study."""
    waiting_runs: dict[str, int] = dataclasses.field(default_factory=dict)
    """The Flower run id of each run that had to wait, by name."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Assessment:
    """What a study's next request will find under today's files. It is never stored."""

    standing: Standing
    gaps: tuple[str, ...]
    gap_keys: list[str]
    """See ``Notes.gaps``."""
    unconfirmed: tuple[str, ...] | None = None
    """What the study's approval does not cover; ``None`` if no approval was compared."""
