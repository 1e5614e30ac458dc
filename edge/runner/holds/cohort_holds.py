"""Holds a run for the owner if one of its sums would reveal a site by its difference from an earlier run's.

The task finds that in the ledger, once the centre has named the survivors (``fl.secagg.differencing``), and refuses.
The runner then replaces the refusal with a wait, and postpones the run's other requests until the owner has decided.
An approval reaches the task as ``DataAccess.approved_cohorts``. At a site without approvals, the refusal stands.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import NoReturn

from edge.home import Home
from edge.owner.admission import Admission
from edge.owner.approvals import held_studies, store
from edge.request import SiteRequest
from fl.causes import Cause
from fl.config.names import printable
from fl.errors import ConfigError, NotNowError
from fl.policy.loader import Policy
from fl.protocol.approval import PENDING, REVEALS, probe_interval_s
from fl.secagg.differencing import Exposure

MAX_RUNS = 64
MAX_NAMES = 16
MAX_NAME_CHARS = 63


def check_waiting(home: Home, policy: Policy, request: SiteRequest, admission: Admission) -> None:
    """Raise ``NotNowError`` if an admitted request belongs to a run that is held."""
    if not (admission.approval and request.job) or request.job.request.stage == "forget":
        return
    digest = admission.approval.digest
    hold = held_studies.read(home, digest)
    if not isinstance(hold, held_studies.CohortHold):
        return
    if policy.secagg.similar_cohorts == "allow":
        held_studies.clear(home, digest)
    elif _run_of(request) in hold.runs:
        _postpone(admission.approval.id, hold)


def hold(home: Home, request: SiteRequest, admission: Admission, exposure: Exposure) -> None:
    """Hold the run whose task has refused a sum, unless the owner cannot be asked.

    Raises:
        NotNowError: If the run now waits.
        StorageError: If the hold cannot be stored.
    """
    if not (admission.approval and request.job):
        return
    digest = admission.approval.digest
    try:
        store.find(home, digest)
    except ConfigError:  # the store is full, so the owner would not see the study
        return
    known = held_studies.read(home, digest)
    known = known if isinstance(known, held_studies.CohortHold) else None
    version = held_studies.COHORT + exposure.digest
    runs = [*(known.runs if known else ()), _run_of(request)]
    new = held_studies.CohortHold(
        version=version,
        kind=exposure.kind[:MAX_NAME_CHARS],
        joined=_names(site for site in exposure.exposed if site in exposure.cohort),
        absent=_names(site for site in exposure.exposed if site not in exposure.cohort),
        since_s=known.since_s if known and known.version == version else time.time(),
        runs=tuple(dict.fromkeys(runs))[-MAX_RUNS:],
    )
    held_studies.write(home, digest, new)
    _postpone(admission.approval.id, new)


def _names(sites: Iterable[str]) -> tuple[str, ...]:
    """The names are from the signed roster, but a custom task could report others."""
    return tuple(printable(site, MAX_NAME_CHARS) for site in sites)[:MAX_NAMES]


def _run_of(request: SiteRequest) -> str:
    return request.study.run or str(request.run_id)


def _postpone(study_id: str, held: held_studies.CohortHold) -> NoReturn:
    now_s = time.time()
    reason = f"{PENDING} of study {study_id}: {REVEALS} {held.exposed}"
    until_s = now_s + probe_interval_s(now_s - held.since_s)
    raise NotNowError(reason, until_s=until_s, code="approval_pending", cause=Cause.APPROVAL, study=study_id)
