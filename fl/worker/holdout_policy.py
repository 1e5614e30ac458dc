"""Applies the owner's policy to a run's ``[holdout]``.

Two results whose example sets differ in one record reveal that record, however large each set is. Minimum counts
cannot prevent this if the centre may choose any fraction, date or value, so the owner lists the permitted holdouts.
"""

from __future__ import annotations

from fl.analyses import Analysis
from fl.data.holdout import Holdout, parse_split
from fl.errors import ConfigError, TaskError
from fl.secagg.errors import PolicyError
from fl.worker.job import Job


def check(job: Job) -> None:
    """Refuse a split that the site does not know or its owner does not allow. No data is read.

    Raises:
        ConfigError: If the split is unknown, or does not support differential privacy.
        PolicyError: Naming the column, or the entry of ``data.holdouts`` that would allow it.
    """
    method, holdout = parse_split(job.site.split)
    if method != "hash" and job.site.split != "position":
        raise ConfigError(f"the site does not know the split method {method[:40]!r}", public=True)
    if holdout.is_default:
        return
    if job.private or job.policy.needs_noise:
        holdout.check_private()
    try:
        job.site.access.check_columns(filter(None, [holdout.column]), (), job.site.task)
    except TaskError as err:
        raise PolicyError(f"holdout.column: {err.message}", hint="use another column, or ask the owner") from err
    if not _is_allowed(job, holdout):
        raise PolicyError(
            f"the site's policy does not list this [holdout]; its owner can add {holdout.describe()} to data.holdouts",
            code="holdout_not_allowed",
        )


def _is_allowed(job: Job, holdout: Holdout) -> bool:
    policy, data = job.policy, job.policy.data
    if job.private:
        return True  # the noise protects each record
    if isinstance(job.task, Analysis) and holdout == Holdout(fraction=0):
        return True  # all rows, which statistics cover too
    if data.holdouts is None:
        return not (policy.is_strict or data.has_limits or policy.secagg.required)
    return data.holdouts == "any" or any(listed.covers(holdout) for listed in data.holdouts)
