"""Decides whether a request may run, and on which dataset. The runner calls it before any of the app's code runs.

Admission covers what can be decided without reading data: the code, the project, the dataset and its columns, the kind
of analysis, and the owner's approval. What depends on the data or on the result is enforced inside the task by
``fl.policy.request_checks``, which is why custom code needs the owner's trust.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.owner import approvals, closed_policy, datasets
from edge.owner.approvals import app_masks, dataset_identity, policy_gaps
from edge.owner.approvals.gate import Approval
from edge.owner.datasets import Dataset
from edge.owner.egress import ledger_guard, site_pause
from edge.request import SiteRequest
from edge.site_file import SiteFile
from fl.causes import Cause
from fl.data.access import DataAccess
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.flower.node_config import key_of, replaced
from fl.policy.loader import Policy
from fl.projects import manifest, script
from fl.protocol.approval import MAX_PROBE_INTERVAL_S
from fl.protocol.operations import privacy_terms
from fl.protocol.protection import MinimumProtection

PRIVATE_WORK = "a work directory carries information between rounds, which differential privacy does not account for"
_UNMASKED_APP = "the site's policy sets secagg.required, but the app masks nothing; add secagg_mod to its ClientApp"


@dataclasses.dataclass(frozen=True, slots=True)
class Admission:
    """What an admitted request may read."""

    dataset: Dataset
    access: DataAccess
    approval: Approval | None = dataclasses.field(default=None, kw_only=True, repr=False, compare=False)
    shares_progress: bool = dataclasses.field(default=False, kw_only=True, repr=False, compare=False)
    """Whether the task's fraction done may leave the site."""

    @property
    def mount(self) -> Path | None:
        """The only path that a task pod mounts; ``None`` at a site that declares no datasets."""
        return self.dataset.path if self.dataset.name else None

    def node_config(self, current: Mapping[str, Any]) -> dict[str, Any]:
        """Return the task's node config, given that of the run's previous task or its first one."""
        if self.access == DataAccess() and key_of("access") not in current:
            return dict(current)
        return replaced(current, data_dir=self.dataset.path, task=self.dataset.task, access=self.access)


def admit(home: Home, site: SiteFile, policy: Policy, request: SiteRequest) -> Admission:
    """Check a request against the owner's policy, datasets and approvals.

    Raises:
        NotNowError: While the site is paused, or the study waits for the owner's decision.
        RefusedError: If the request may not run. The message may leave the site.
        StorageError: If a pending study cannot be stored.
    """
    # No approval can override a pause, a rolled-back ledger or a gap in the egress log.
    site_pause.check(home)
    ledger_guard.check(home)
    dataset_identity.notice(home)  # a removal must count even if this request is refused for it
    _check_script(request)
    if request.needs_work_directory and not site.work_mib:
        raise RefusedError("the run needs a work directory, and this site's owner has not enabled any (work_mib)")
    # Without approvals, a project must not learn that a dataset exists which it may not use.
    project = None if policy.approvals.enabled else request.study.project
    dataset = datasets.resolve(home, site, request.study.dataset, project=project)
    if not request.is_builtin:
        datasets.check_for_custom_code(home, site)
        if policy.apps.confinement != "off":
            datasets.check_separate(home, site, dataset)
    if _is_closed_by_upgrade(home, policy, request, dataset):
        raise NotNowError(
            closed_policy.WAITS, until_s=time.time() + MAX_PROBE_INTERVAL_S, code="policy_closed", cause=Cause.OWNER
        )
    return decide(home, policy, request, dataset, is_repeat=False)


def _is_closed_by_upgrade(home: Home, policy: Policy, request: SiteRequest, dataset: Dataset) -> bool:
    """Whether a request lacks a permission that the policy's silence gave, and that no approval can give instead."""
    if policy.approvals.enabled and not policy.needs_noise:
        return False  # the usual case, which must read no file
    former = closed_policy.former_policy(home, restricts_columns=dataset.access().restricts_columns)
    if former is None or not dataset.allows(request.study.project):
        return False
    if request.job and policy.needs_noise and not former.needs_noise:
        return not policy_gaps.is_private(request)
    if policy.approvals.enabled or policy_gaps.of_code(former, request):
        return False
    return bool(policy_gaps.keys(policy, request, dataset) - policy_gaps.keys(former, request, dataset))


def _check_script(request: SiteRequest) -> None:
    """Refuse a command that is not the bundle's, because the owner's permission is for the bundle's digest."""
    if request.job and request.app_directory:
        script.check_bundled(request.job.task, manifest.of_directory(request.app_directory))


def decide(home: Home, policy: Policy, request: SiteRequest, dataset: Dataset, *, is_repeat: bool) -> Admission:
    """Decide on a request for a dataset. ``edge.owner.permits`` repeats this, and a repetition stores nothing."""
    if request.needs_work_directory and policy.needs_noise:
        raise RefusedError(PRIVATE_WORK)
    is_app = not request.is_run_file
    if is_app and policy.secagg.required and app_masks.of_bundle(request.bundle) is app_masks.Masks.NONE:
        raise RefusedError(_UNMASKED_APP)
    decide = _admit_by_approval if policy.approvals.enabled else _admit_by_policy
    return decide(home, policy, request, dataset, is_repeat=is_repeat)


def _admit_by_policy(
    home: Home, policy: Policy, request: SiteRequest, dataset: Dataset, *, is_repeat: bool
) -> Admission:
    """Refuse what the policy does not cover. The task refuses columns, selections and analyses that are not allowed."""
    if not dataset.allows(request.study.project):
        raise RefusedError(datasets.not_offered(request.study.dataset))
    if gaps := policy_gaps.of_code(policy, request):
        if not is_repeat:
            approvals.keep_for_review(home, request, dataset.name, gaps[0])  # the owner may want to allow this code
        raise RefusedError(gaps[0])
    # No task of an app would refuse it.
    if not request.is_run_file and (gaps := policy_gaps.of_masks(policy, request, dataset)):
        raise RefusedError(gaps[0])
    access = _offered_access(policy, request, dataset)
    return Admission(dataset, access, shares_progress=_shares_progress(policy, request, access))


def _admit_by_approval(
    home: Home, policy: Policy, request: SiteRequest, dataset: Dataset, *, is_repeat: bool
) -> Admission:
    """Let the owner's decision settle what the policy does not cover. That includes an unlisted project."""
    gaps = policy_gaps.find(policy, request, dataset)
    approval = approvals.decide(
        home,
        policy,
        request,
        dataset,
        gaps.active,
        idle_gaps=gaps.idle,
        undeclared=gaps.undeclared,
        is_repeat=is_repeat,
    )
    access = _offered_access(policy, request, dataset)
    if approval.is_approved:
        access = _approved_access(access, approval, policy, request)
    return Admission(dataset, access, approval=approval, shares_progress=_shares_progress(policy, request, access))


def _offered_access(policy: Policy, request: SiteRequest, dataset: Dataset) -> DataAccess:
    """Pass on a written permission, because the task of a site without keys for masks has only the default policy."""
    access = dataset.access(policy)
    is_offered = bool(dataset.allow.unmasked)  # an app's mod reads the policy, but not the dataset's declaration
    if (request.is_run_file or is_offered) and policy.secagg.allows_unmasked(is_approved=is_offered):
        return dataclasses.replace(access, permits_unmasked=True)
    return access


def _approved_access(access: DataAccess, approval: Approval, policy: Policy, request: SiteRequest) -> DataAccess:
    """Add what the owner approved to a task's access, because the task checks the same limits again."""
    columns = access.columns
    if columns is not None and approval.columns:
        columns = (*columns, *approval.columns)
    return dataclasses.replace(
        access,
        columns=columns,
        approved_analysis=policy_gaps.analysis_kind(request),
        approved_intervals=bool(policy_gaps.of_intervals(policy, request)) or None,
        approved_selections=True,
        approved_cohorts=approval.cohorts or None,
        permits_unmasked=policy_gaps.is_unmasked(request) or access.permits_unmasked,
    )


def _shares_progress(policy: Policy, request: SiteRequest, access: DataAccess) -> bool:
    """Whether the fraction done may leave the site. It can depend on the records, and is neither masked nor noised.

    A Flower app's never does, because the site cannot tell from one message how the app protects its results.
    """
    if request.job is None or policy.needs_noise or policy.data.secagg_only:
        return False
    if not policy.secagg.allows_unmasked(is_approved=bool(access.permits_unmasked)):
        return False
    if request.job.request.phase == "secagg" or privacy_terms(request.job.request) is not None:
        return False
    try:
        return MinimumProtection.decode(request.study.protection) == MinimumProtection()
    except ConfigError:
        return False
