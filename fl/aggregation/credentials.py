"""The server's secure aggregation credentials (its key and the signed roster), and the creation of sessions."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import F32, Layout
from fl.privacy.terms import Terms
from fl.runfile import SecAggSection
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.config import RoundConfig, schema_hash
from fl.secagg.errors import RosterError
from fl.secagg.identity import Identity
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import WIDE_CLIP
from fl.secagg.roster import read_roster, roster_hash
from fl.secagg.storage import AGGREGATOR_KEY, AUTHORITY, ROSTER, load_roster, read_identity, read_public_key
from fl.secagg.thin_terms import ThinTerms
from fl.secagg.vectors import vector_digest
from fl.system.files import convert_paths


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """The server's key and roster. They allow it neither to invent a site nor to read an update."""

    identity: Identity
    """Signs receipts."""

    roster: bytes
    """The signed roster. Its private signing key is not part of the credentials."""

    authority: bytes
    """The public half of the roster signing key."""

    roster_file: Path | None = dataclasses.field(default=None, compare=False)
    """The file that is checked for newer rosters."""

    def __post_init__(self) -> None:
        convert_paths(self, "roster_file")

    @classmethod
    def from_directory(cls, directory: Path | str) -> Credentials:
        """Load ``aggregator.key``, ``roster.json`` and ``authority.pub`` from a directory.

        Raises:
            ConfigError: If a file is missing, or the key is accessible to other users.
            RosterError: If the roster cannot be trusted.
        """
        directory = Path(directory)
        authority = read_public_key(str(directory / AUTHORITY))
        if not (directory / ROSTER).exists():
            raise RosterError(
                f"the roster {directory / ROSTER} does not exist, and secure aggregation needs it",
                hint="enrol three sites, then run fl server roster sign where the signing key is",
            )
        _, roster = load_roster(directory / ROSTER, authority)
        identity = read_identity(directory / AGGREGATOR_KEY, "aggregator")
        return cls(identity=identity, roster=roster, authority=authority, roster_file=directory / ROSTER)

    def newest(self) -> Credentials:
        """Return credentials with the file's roster if it is newer and signed with the same key; else ``self``.

        Call this before selecting an attempt's sites: sites can join during a run, and a site that has seen a newer
        roster in another run refuses the old one.
        """
        with contextlib.suppress(OSError, RosterError):
            if self.roster_file and (data := self.roster_file.read_bytes()) != self.roster:
                new, old = (read_roster(signed, authority=self.authority) for signed in (data, self.roster))
                if new.version > old.version:
                    return dataclasses.replace(self, roster=data)
        return self

    def sites(self) -> frozenset[str]:
        """Return the roster's active sites."""
        return frozenset(read_roster(self.roster, authority=self.authority).active())

    def session(
        self,
        section: SecAggSection,
        layout: Layout,
        model_P: F32,
        *,
        run_id: str,
        round: int,
        attempt: int,
        sites: Sequence[str],
        n_min: int = MIN_SITES,
        metrics: Sequence[str] | None = None,
        task: str = "",
        terms: Terms | None = None,
        clips: Mapping[str, float] | None = None,
        wide: Collection[str] = (),
        strict: Collection[str] = (),
        is_cap_strict: bool = False,
        uses_blake3: bool = False,
        profile: str | None = None,
        thin: ThinTerms | None = None,
    ) -> AggregatorSession:
        """Create the session for one attempt at one round.

        Args:
            section: The ``[secagg]`` table.
            layout: Names and shapes of the model.
            model_P: The model that sites train from.
            run_id: The run's id.
            round: The round number that the sites see.
            attempt: The attempt number, from 1.
            sites: The sites to invite.
            n_min: The minimum number of sites in the session.
            metrics: The metrics that the sum reveals; by default those of ``section``.
            task: Digest of the task.
            terms: The privacy terms, if the sum is differentially private.
            clips: The quantisation ranges of the arrays that do not use ``section.clip``, by name.
            wide: The names of the arrays in the wide encoding.
            strict: The names of the arrays that a site declines to clip.
            is_cap_strict: Whether a site declines if it has more examples than ``section.weight_cap``.
            uses_blake3: Whether vectors are hashed with BLAKE3, which every site must support.
            profile: The ring, if it is not ``section.ring``.
            thin: The terms of a thin run's round.

        Raises:
            SecAggError, ConfigError: If no such session is possible, for example with too many sites for the ring.
        """
        sizes = tuple(int(np.prod(shape)) for _, shape in layout.entries)
        wide = set(wide)
        strict = set(strict)
        clips = {**(clips or {}), **dict.fromkeys(wide, WIDE_CLIP)}
        ranges = tuple(clips.get(name, section.clip) for name, _ in layout.entries)
        private: dict[str, Any] = {}
        if terms:
            sizes, ranges = (*sizes, terms.metric_elements), (*ranges, section.clip)
            private = {"privacy": terms.protects, "terms": terms}
        config = RoundConfig(
            run_id=run_id,
            round=round,
            attempt=attempt,
            aggregator=self.identity.public.hex(),
            roster=roster_hash(self.roster).hex(),
            schema=schema_hash(layout.entries).hex(),
            sizes=sizes,
            clips=ranges,
            n_max=len(sites),
            n_min=n_min,
            metrics=section.metrics if metrics is None else tuple(metrics),
            weight_cap=0 if terms else section.weight_cap,
            l2_clip=section.l2_clip,
            max_dropout_fraction=section.max_dropout_fraction,
            profile=profile or section.ring.name,
            thin=thin,
            suite=section.suite,
            task=task,
            wide=tuple(index for index, (name, _) in enumerate(layout.entries) if name in wide) or None,
            strict=tuple(index for index, (name, _) in enumerate(layout.entries) if name in strict) or None,
            strict_cap=True if is_cap_strict else None,
            digest="blake3" if uses_blake3 else None,
            **private,
        )
        return AggregatorSession(
            config,
            self.roster,
            authority=self.authority,
            identity=self.identity,
            sites=sites,
            model=vector_digest(model_P, algorithm=config.algorithm),
        )
