"""The exceptions of secure aggregation, one class per check. The number is the command line's exit status.

::

    SecAggError                     1  a protocol check failed, which ends the session
    ├── MessageError                   truncated, malformed, of another protocol, or from the wrong sender
    │   ├── StageError                 out of order, or sent twice
    │   ├── SignatureError             an invalid signature
    │   └── DuplicateError             a duplicate site or key
    ├── KeySubstitutionError           the server replaced a key
    ├── AttemptError                   a round, attempt or session was reused
    ├── CohortError                    inconsistent sets of sites
    │   ├── TooFewSurvivorsError       too few sites are left for a sum
    │   └── NeighboursError            so many dropouts could expose one site's update
    ├── ConsistencyError               sites received different survivors, models or configurations
    ├── ModelMismatchError             the model differs from the announced one
    ├── ShareError                     a share cannot be decrypted
    ├── VectorError                    a masked vector is late, or has the wrong length or content
    ├── UnmaskError                    the unmasked sum has the wrong check values
    ├── RestartError                   the sparse mask graph needs a new attempt without some sites
    ├── RangeError                     a site's update exceeds a range that may not clip it
    ├── WeightError                    a site's weight exceeds a cap that may not clip it
    ├── DeclinedError                  sites reported one of these two, so the attempt has no sum
    ├── SealError                      the stored session state cannot be decrypted
    ├── PolicyError                 2  the site's policy forbids the server's proposal
    │   └── PolicyDifferenceError      a sum could reveal a site by its difference from another run's
    ├── RingError                   2  the sum of this many sites could overflow
    ├── UpdateError                 2  an invalid update: NaN, infinity, weight 0, wrong size
    └── RosterError                 2  the roster cannot be used
        ├── RosterSignatureError       unsigned, or not signed with the pinned key
        ├── RosterExpiredError         expired, or not valid yet
        ├── RosterRollbackError        older than one that was seen before
        └── RosterSiteError            a site is missing or revoked, or has a different key

The messages contain no secrets, only site ids, numbers and public digests.
"""

from __future__ import annotations

from fl.errors import FLError, InputError
from fl.secagg.differencing import METRICS, UPDATE, Exposure


class SecAggError(FLError):
    """A check of the protocol failed; the session in which it failed is over."""

    is_public = True


class MessageError(SecAggError):
    """A message is truncated, malformed, or of another protocol."""


class StageError(MessageError):
    """A message is out of order or was sent twice, which ends the session."""


class SignatureError(MessageError):
    """A signature does not match its message and signer."""


class DuplicateError(MessageError):
    """A site or a key appears twice."""


class KeySubstitutionError(SecAggError):
    """The server replaced a key that a site had announced."""


class AttemptError(SecAggError):
    """A round, attempt or session that was used before."""


class CohortError(SecAggError):
    """The sets of sites are inconsistent: one contains an unknown site, or omits this site."""


class TooFewSurvivorsError(CohortError):
    """Too few sites are left for a sum."""


class NeighboursError(CohortError):
    """The mask graph cannot tolerate this many dropouts without risking one site's update."""


class ConsistencyError(SecAggError):
    """Too few sites signed the same survivors, model and configuration as this site."""


class ModelMismatchError(SecAggError):
    """The model or its layout differs from the announced one."""


class ShareError(SecAggError):
    """A share cannot be decrypted with the keys of its sender and receiver."""


class VectorError(SecAggError):
    """A masked vector has the wrong length or digest, or arrived after the survivors were fixed."""


class UnmaskError(SecAggError):
    """The unmasked sum has the wrong check values, or a secret could not be reconstructed."""


class RestartError(SecAggError):
    """The sparse mask graph needs a new attempt without some sites.

    Attributes:
        missing: The sites to leave out.
    """

    def __init__(self, message: str, *, missing: tuple[str, ...], hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.missing = missing


class RangeError(SecAggError):
    """A site declines an attempt, because its update exceeds a range in ``RoundConfig.strict``."""


class WeightError(SecAggError):
    """A site declines an attempt, because its weight exceeds a ``RoundConfig.strict_cap``."""


class DeclinedError(SecAggError):
    """Sites have declined an attempt. A sum without them would be biased, so the attempt ends.

    Attributes:
        out_of_range: The sites that reported a ``RangeError``.
        over_cap: The sites that reported a ``WeightError``.
    """

    def __init__(self, *, out_of_range: tuple[str, ...], over_cap: tuple[str, ...]) -> None:
        super().__init__(f"the attempt was declined by {', '.join(sorted(out_of_range + over_cap))}")
        self.out_of_range = out_of_range
        self.over_cap = over_cap


class SealError(SecAggError):
    """The stored session state cannot be decrypted with this key."""


class PolicyError(SecAggError, InputError):
    """The site's own policy forbids what the server proposes."""


class PolicyDifferenceError(PolicyError):
    """A sum needs the owner's approval, because its difference from one of another run would reveal a site."""

    def __init__(self, exposure: Exposure, subject: str) -> None:
        earlier = f"{subject} was already queried"
        if exposure.kind:
            earlier = f"another run has summed the {exposure.kind.replace('-', ' ')}"
            earlier += " from this model" if exposure.kind in (UPDATE, METRICS) else " of this dataset"
        sites = "one site" if len(exposure.exposed) == 1 else "a few sites"
        remedy = "leave run.seed out, " if exposure.kind == UPDATE else ""
        super().__init__(
            f"{earlier} with {sites} more or less; the difference would reveal {', '.join(exposure.exposed[:3])}",
            hint=f"{remedy}use the same sites as before, or ask the owners to enable approvals",
            code="differencing",
            key="secagg.similar_cohorts",
        )
        self.exposure = exposure


class RingError(SecAggError, InputError):
    """The sum of this many sites could overflow the ring of integers."""


class UpdateError(SecAggError, InputError):
    """An update that cannot be aggregated: NaN, infinity, weight 0, wrong size."""


class RosterError(SecAggError, InputError):
    """A roster that cannot be used."""


class RosterSignatureError(RosterError):
    """A roster is unsigned, modified, or not signed with the pinned roster signing key."""


class RosterExpiredError(RosterError):
    """A roster has expired, or is not valid yet."""


class RosterRollbackError(RosterError):
    """A roster older than one that was seen before, or another one of the same version."""


class RosterSiteError(RosterError):
    """A site is missing from the roster, is revoked, or has a different key there."""
