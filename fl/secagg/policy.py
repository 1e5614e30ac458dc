"""A site owner's secure aggregation requirements: the ``[secagg]`` table of ``policy.toml``.

The server chooses the cohort, profile and clipping ranges, and ``fl.secagg.attempt`` checks them against this policy.
A proposal that violates it gets a signed refusal that names the key, and nothing is trained.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Annotated, Literal

from fl.config.bounds import NonNegativeInt, Positive, PositiveInt, Range, Share, check_bounds
from fl.secagg.config import RoundConfig
from fl.secagg.errors import PolicyError
from fl.secagg.parameters import MIN_SITES, Thresholds
from fl.secagg.profiles import AES_SUITE, CHACHA_SUITE, THIN
from fl.system.text import counted


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SitePolicy:
    """The ``[secagg]`` table of a site's policy file."""

    required: bool = False
    """Whether the site refuses to train or evaluate without secure aggregation. If the owner permits `task.by_site`,
    the centre still reads this site's own estimate."""

    unmasked: Literal["ask", "allow"] = "ask"
    """Whether this site's own update, metrics, counts and statistics may leave it without masks. With `"ask"`, only for
    a study that the owner has approved as unmasked. Local differential privacy is no
    exception, and `required = true` refuses them in either case."""

    similar_cohorts: Literal["ask", "allow"] = "ask"
    """Whether a sum may be unmasked if another run's sum of the same data or model had one site more or less, or fewer
    than `min_difference`. Their difference reveals that site. With `"ask"`, the run waits for the owner's approval; it
    is refused without `approvals.enabled`."""

    min_cohort: PositiveInt = 1
    """Minimum cohort size of an unmasked round. The centre reports the size and could lie. With secure aggregation
    ``min_sites`` applies instead, which the protocol enforces."""

    min_sites: Annotated[int, Range(at_least=MIN_SITES)] = MIN_SITES
    """Minimum number of sites that advertise keys in a session."""

    min_aggregate: Annotated[int, Range(at_least=MIN_SITES)] = MIN_SITES
    """Minimum number of updates in a sum that may be unmasked."""

    max_dropout_fraction: Share = 1.0
    """Maximum fraction of the sites that may drop out during a session."""

    profiles: tuple[str, ...] = ("standard", "packed16", "thin")
    """Acceptable profiles. A thin run needs all three, because some of its rounds use the wider rings."""

    suites: tuple[str, ...] = (AES_SUITE, CHACHA_SUITE)
    """Acceptable cipher suites."""

    max_clip: Positive = 1e30
    """Largest acceptable bound on an element of the update."""

    max_parameters: PositiveInt = 2**33
    """Maximum number of model parameters."""

    max_attempts: PositiveInt = 8
    """Maximum number of attempts at one round."""

    min_difference: NonNegativeInt = 0
    """Refuse a set of survivors that differs from the last round's in fewer sites than this, unless it is identical; 0
    allows any. The difference of two sums over nearly the same sites approximates one site's update."""

    privacy_required: bool = False
    """Whether the site refuses rounds without differential privacy; ``privacy.required`` is an alias."""

    aggregator: str = ""
    """Public key of the only acceptable aggregator, in hexadecimal; any if empty."""

    def __post_init__(self) -> None:
        check_bounds(self)

    def allows_unmasked(self, *, is_approved: bool = False) -> bool:
        """Whether the site's own results may leave it, given whether the owner has approved their study as unmasked."""
        return not self.required and (is_approved or self.unmasked == "allow")

    def check_unmasked(self, phase: str, *, is_approved: bool) -> None:
        """Refuse to ``train`` or ``evaluate`` unmasked, unless ``allows_unmasked``.

        Raises:
            PolicyError: Naming the key.
        """
        self._require(not self.required, "required", f"to {phase} without secure aggregation")
        if not self.allows_unmasked(is_approved=is_approved):
            raise PolicyError(
                f"the site's owner has not permitted it to {phase} without secure aggregation; mask the run, or ask "
                'for an approval of the study, or for secagg.unmasked = "allow" in the site\'s policy',
                key="secagg.unmasked",
            )

    def check_cohort(self, cohort: int) -> None:
        """Refuse to send an unmasked update in too small a cohort.

        Raises:
            PolicyError: If the cohort is smaller than ``min_cohort``.
        """
        if cohort < self.min_cohort:
            actual = (
                f"the cohort has {counted(cohort, 'site')}" if cohort else "the centre does not report the cohort size"
            )
            raise PolicyError(
                f"the site's policy has secagg.min_cohort = {self.min_cohort}, but {actual}",
                hint="raise round.cohort and round.min_online, or ask the site owner about secagg.min_cohort",
                key="secagg.min_cohort",
            )

    def check_proposal(self, config: RoundConfig) -> None:
        """Refuse a configuration that violates the policy.

        Raises:
            PolicyError: With the policy key, its value, and the proposed value.
        """
        self._require(config.profile in self.profiles, "profiles", config.profile)
        self._require(config.thin is None or THIN in self.profiles, "profiles", THIN)
        self._require(config.suite in self.suites, "suites", config.suite)
        self._require(max(config.clips) <= self.max_clip, "max_clip", max(config.clips))
        self._require(config.parameters <= self.max_parameters, "max_parameters", config.parameters)
        self._require(config.n_max >= self.min_sites, "min_sites", config.n_max)
        self._require(config.attempt <= self.max_attempts, "max_attempts", config.attempt)
        self._require(not self.privacy_required or config.terms is not None, "privacy_required", config.privacy)
        self._require(self.aggregator in ("", config.aggregator), "aggregator", config.aggregator)

    def check_session(self, actual: Thresholds) -> None:
        """Refuse a session whose actual size or dropout limit violates the policy.

        Raises:
            PolicyError: As above.
        """
        self._require(actual.n >= self.min_sites, "min_sites", actual.n)
        allowed = math.floor(self.max_dropout_fraction * actual.n)
        self._require(actual.max_dropouts <= allowed, "max_dropout_fraction", f"{actual.max_dropouts} of {actual.n}")

    def check_survivors(self, survivors: frozenset[str], before: frozenset[str]) -> None:
        """Refuse a set of survivors that is too small, or too similar to the last round's.

        Raises:
            PolicyError: As above.
        """
        self._require(len(survivors) >= self.min_aggregate, "min_aggregate", len(survivors))
        difference = len(survivors ^ before)
        is_too_similar = bool(before) and 0 < difference < self.min_difference
        self._require(not is_too_similar, "min_difference", difference)

    def _require(self, condition: bool, key: str, proposed: object) -> None:
        if not condition:
            raise PolicyError(
                f"the site's policy has secagg.{key} = {getattr(self, key)!r}, the centre proposes {proposed}",
                hint=f"change the run's [secagg] table, or ask the site owner about secagg.{key}",
                key=f"secagg.{key}",
            )

    def describe(self, *, has_approvals: bool) -> list[tuple[str, str]]:
        """Return the table's rows of ``fl site policy check``."""
        sizes = f"min_sites = {self.min_sites}, min_aggregate = {self.min_aggregate}"
        if self.required:
            unmasked = "refused"
        elif self.unmasked == "allow":
            unmasked = "allowed, so the centre may read this site's own updates and metrics (secagg.unmasked)"
        elif has_approvals:
            unmasked = "only for a study that you approve (secagg.unmasked)"
        else:
            unmasked = "refused, because approvals are off (secagg.unmasked)"
        return [
            ("secure aggregation", f"required = {str(self.required).lower()}, {sizes}"),
            ("unmasked results", unmasked),
        ]
