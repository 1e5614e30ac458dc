"""Applies the owner's policy to a Flower app's own replies, of which the mods know only what the app reports."""

from __future__ import annotations

from fl.data.access import DataAccess
from fl.policy.owner_policy import OwnerPolicy
from fl.secagg.errors import PolicyError


def check_minimums(policy: OwnerPolicy, rows: int | None, people: int | None = None) -> None:
    """Apply the policy's minimum counts to the numbers that an app reports; ``None`` if it reports none.

    Raises:
        PolicyError: Naming the key.
    """
    if policy.data.min_people and people is None:
        raise PolicyError(f"the site's policy has data.min_people = {policy.data.min_people}, but the app counts none")
    if policy.data.min_rows > 1:
        if rows is None:
            raise PolicyError("the site's policy has data.min_rows, but the app reports no num-examples")
        policy.data.check_rows(rows)
    policy.data.check_people(people)


def check_unmasked(policy: OwnerPolicy, kind: str, access: DataAccess) -> None:
    """Refuse an unmasked reply to a message of this type, before the app runs."""
    if not policy.secagg.required:  # first, because no approval could settle it
        policy.check_non_private()
    policy.secagg.check_unmasked(kind, is_approved=bool(access.permits_unmasked))
    if kind.partition(".")[0] != "evaluate":
        policy.data.check_unmasked()
        if policy.data.questions_per_day is not None:
            raise PolicyError("the site's policy sets data.queries_per_day, and cannot count an app's own queries")
