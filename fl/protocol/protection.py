"""The protection that the centre declares for a run, and that a site with approvals enforces on each request.

A run's first requests, such as ``Initialise``, do not show whether its results will be masked or noised. The centre
therefore declares it in ``Study.protection``, so that an owner decides once for the whole run.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

from fl.config import load, to_dict
from fl.config.bounds import NonNegative, Positive, check_bounds
from fl.config.run_kinds import is_masked
from fl.errors import ConfigError
from fl.privacy.section import PrivacySection
from fl.privacy.terms import UNITS, Terms, Unit
from fl.protocol.operations import (
    CheckData,
    CompareModels,
    DescribeModel,
    FetchBase,
    Initialise,
    Personalise,
    Ping,
    SendCall,
    SendIdentical,
    Train,
    Trial,
    operation_of,
    privacy_terms,
)
from fl.protocol.port import Request


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MinimumProtection:
    """The weakest protection of any result of a run. The default allows exact, unmasked results."""

    masked: bool = False
    """Whether results leave a site only as part of a secure sum."""
    epsilon: Positive | None = None
    """The largest ε of one run; ``None`` without differential privacy."""
    delta: NonNegative = 0.0
    protects: Unit = "record"
    sets_may_overlap: bool | None = None
    """Whether a training's ε holds for a record in both sets. Never false, so that approvals keep their digests."""

    def __post_init__(self) -> None:
        check_bounds(self)

    @classmethod
    def decode(cls, text: str) -> MinimumProtection:
        """Decode the result of ``declared``.

        Raises:
            ConfigError: If the text is invalid.
        """
        try:
            return load(cls, dict(json.loads(text or "{}")), table="protection")
        except (ValueError, TypeError) as err:
            raise ConfigError("the declared protection is not a JSON object") from err

    def describe(self) -> str:
        """Describe the protection in one line."""
        parts = ["secure aggregation"] if self.masked else []
        if self.epsilon is not None:
            parts.append(
                f"differential privacy with ε ≤ {self.epsilon:g} and δ ≤ {self.delta:g} per {self.protects} and run"
            )
        return " and ".join(parts) or "none: exact, unmasked results"

    def is_met_by(self, request: Request, *, is_custom: bool = False) -> bool:
        """Return whether a request asks for at least this protection, or for no statistic of the records.

        With ``is_custom``, the task's model counts as such a statistic, because its code can read the records.

        Raises:
            ConfigError: If the request is invalid.
        """
        operation, privacy = operation_of(request), privacy_terms(request)
        if isinstance(operation, Ping | DescribeModel | CompareModels | SendIdentical | SendCall):
            return True
        is_names = isinstance(operation, Initialise) and operation.list_buffers
        if is_names or (isinstance(operation, Initialise | FetchBase) and not is_custom):
            return True
        is_check = isinstance(operation, CheckData)
        has_no_counts = isinstance(operation, CheckData) and (not operation.with_counts or privacy is not None)
        has_nothing_to_mask = has_no_counts or isinstance(operation, Personalise | Trial)  # whose models stay there
        if self.masked and request.phase != "secagg" and not has_nothing_to_mask:
            return False
        if self.epsilon is None:
            return True
        if privacy is None:
            return False
        if is_check:  # with terms, a data check returns nothing that depends on a record
            return True
        terms = load(Terms, privacy.get("terms", {}), table="privacy")
        if self.sets_may_overlap and isinstance(operation, Train) and terms.squared_norm is None:
            return False
        return (
            terms.epsilon <= self.epsilon
            and terms.delta <= self.delta
            and UNITS.index(terms.protects) >= UNITS.index(self.protects)
        )


def declared(tables: Mapping[str, Any]) -> str:
    """Encode the protection of a stored run file. Its training, queries and evaluations all get the same value."""
    protection = MinimumProtection(masked=is_masked(tables))
    if tables.get("privacy") is not None:
        section = load(PrivacySection, tables["privacy"], table="privacy")
        epsilon = float(max(section.epsilon, section.question_epsilon or 0.0))
        protection = dataclasses.replace(
            protection,
            epsilon=epsilon,
            delta=section.delta,
            protects=section.protects,
            sets_may_overlap=True if section.sets_may_overlap else None,
        )
    return json.dumps(to_dict(protection), sort_keys=True)
