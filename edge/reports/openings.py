"""The keys of a policy that allow more than their defaults, and what each one gives away."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from fl.policy.loader import Policy
from fl.system.text import counted

_DEFAULTS = Policy()


@dataclasses.dataclass(frozen=True, slots=True)
class Opening:
    """A key that can open the site."""

    key: str
    allows: str
    """What it allows, as a phrase."""
    risk: str
    """What that can reveal."""
    is_open: Callable[[Policy], object]

    @property
    def warning(self) -> str:
        """The text for a policy that has the key."""
        return f"{self.key} allows {self.allows}; {self.risk}"


def _allows_more_terms(policy: Policy) -> bool:
    limit, default = policy.analyses.terms_per_row, _DEFAULTS.analyses.terms_per_row
    return limit is None or limit > (default or 0)


def _allows_more_sums(policy: Policy) -> bool:
    limits = policy.analyses.sums
    return not limits or any(limits[kind] > default for kind, default in _DEFAULTS.analyses.sums.items())


OPENINGS = (
    Opening(
        "apps.allow",
        "any custom code without your approval",
        "such code can bypass every rule of this policy and send out raw data",
        lambda it: it.apps.allows_any_code,
    ),
    Opening(
        "apps.sent_bases",
        "any base model that a run sends",
        "its chat template is code that runs on the records",
        lambda it: it.apps.sent_bases,
    ),
    Opening(
        "apps.network",
        "custom code the network if it asks, without your approval",
        "such code can send records to any address, and the egress log does not show what it sent",
        lambda it: it.apps.network,
    ),
    Opening(
        "apps.confinement",
        "custom code to run unconfined",
        "it then has the network and the site's keys, and can change the policy, the approvals and the egress log",
        lambda it: it.apps.confinement != "required",
    ),
    Opening(
        "data.paths",
        "reading files outside your datasets",
        "a run can name any file that the site's account can read",
        lambda it: it.data.paths == "any",
    ),
    Opening(
        "privacy.allow_unprotected",
        "work without differential privacy",
        "the privacy budget is then no bound on what runs reveal",
        lambda it: it.privacy.has_budget and not it.needs_noise,
    ),
    Opening(
        "data.selections",
        "selecting and recoding rows in ways that you have not declared",
        "two results that differ in one person reveal that person",
        lambda it: it.data.selections == "any",
    ),
    Opening(
        "data.expressions",
        "filters and formulas that you have not declared",
        "one of them can single out a person",
        lambda it: it.data.expressions == "any",
    ),
    Opening(
        "data.holdouts",
        "test sets that a run chooses",
        "two test sets that differ in one person reveal that person",
        lambda it: it.data.holdouts == "any",
    ),
    Opening(
        "data.min_rows",
        f"work on fewer than {counted(_DEFAULTS.data.min_rows, 'row')}",
        "an update or a statistic can reveal so few rows",
        lambda it: max(it.data.min_rows, it.data.min_people) < _DEFAULTS.data.min_rows,
    ),
    Opening(
        "data.min_cell",
        f"counts below {_DEFAULTS.data.min_cell}",
        "a small count can reveal a person",
        lambda it: it.data.min_cell < _DEFAULTS.data.min_cell,
    ),
    Opening(
        "approvals.hold_small_changes",
        "exact results after the data has changed for a few people",
        "results from before and after the change reveal those people",
        lambda it: not (it.approvals.hold_small_changes or it.needs_noise),
    ),
    Opening(
        "secagg.unmasked",
        "unmasked results without your approval",
        "the centre reads this site's own updates, metrics and counts",
        lambda it: it.secagg.allows_unmasked(),
    ),
    Opening(
        "secagg.similar_cohorts",
        "runs that differ from an earlier one by one site",
        "their difference reveals that site's update or statistics",
        lambda it: it.secagg.similar_cohorts == "allow" and not it.needs_noise,
    ),
    Opening(
        "analyses.site_estimates",
        "this site's own estimates",
        "masks do not hide them from the centre",
        lambda it: it.analyses.site_estimates,
    ),
    Opening(
        "analyses.allow",
        "analyses, such as regressions and survival curves, without your approval",
        "their sums can contain small counts",
        lambda it: it.analyses.allow,
    ),
    Opening(
        "analyses.max_terms_per_row",
        f"fits with more than {_DEFAULTS.analyses.max_terms_per_row} terms per row",
        "the sums of such a fit can determine the rows",
        _allows_more_terms,
    ),
    Opening(
        "analyses.max_sums",
        "fits with unusually many sums",
        "enough sums can determine the rows",
        _allows_more_sums,
    ),
    Opening(
        "data.groups",
        "a run to say which records are one person's",
        "minimum counts and ε then rely on the run file",
        lambda it: it.data.groups == "any",
    ),
    Opening(
        "data.row_numbers",
        "errors that name the row of an invalid value",
        "the centre learns which row that is",
        lambda it: it.shows_row_numbers,
    ),
    Opening(
        "data.intervals",
        "the sums for confidence intervals without your approval",
        "they say more about the records than a metric does",
        lambda it: it.data.intervals,
    ),
)
"""The most dangerous first."""


def in_policy(policy: Policy) -> list[Opening]:
    """Return the keys with which a policy allows more than the defaults do."""
    return [opening for opening in OPENINGS if opening.is_open(policy)]
