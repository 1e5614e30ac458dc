"""Decides whether a request may run, and on which dataset. The runner calls it before any of the app's code runs.

Admission covers what can be decided without reading data: the code, the project, the dataset and its columns, the kind
of analysis, and the owner's approval. What depends on the data or on the result is enforced inside the task by
``fl.policy.request_checks``, which is why custom code needs the owner's trust.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge import approvals, datasets
from edge.approvals import _base
from edge.approvals.gate import Approval
from edge.datasets import Dataset
from edge.egress import ledger_guard
from edge.home import Home, SiteFile
from edge.request import SiteRequest
from fl.config._task_specs import kinds_in, tables_of
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError, RefusedError
from fl.policy import _selections
from fl.policy._request import is_fit_request
from fl.policy.analyses import _BY_SITE, CUSTOM, DISCLOSES
from fl.policy.loader import Policy
from fl.policy.site_checks import app_gap
from fl.protocol.operations import CheckData, operation_of, privacy_terms
from fl.protocol.protection import MinimumProtection
from fl.tasks import registry
from fl.tasks.columns import columns_of

DATA_KEYS = ("data-dir", "task-rename", "data-access", "fedfleet-row-rule")
"""The keys of Flower's node config that describe the dataset; see ``fl.flower.node``."""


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
        """Return the task's node config, given that of the run's previous task or of the SuperNode."""
        if self.access == DataAccess() and "data-access" not in current:
            return dict(current)
        config = {key: value for key, value in current.items() if key not in DATA_KEYS}
        if self.dataset.path is not None:
            config["data-dir"] = str(self.dataset.path)
        if self.dataset.task != SiteTask():
            config["task-rename"] = self.dataset.task.encode()
        if self.access.row_rule:  # a task image of 0.3.0 ignores this key, but refuses an unknown one in data-access
            config["fedfleet-row-rule"] = self.access.row_rule
        access = dataclasses.replace(self.access, row_rule=None)
        return config if access == DataAccess() else config | {"data-access": access.encode()}


def admit(home: Home, site: SiteFile, policy: Policy, request: SiteRequest) -> Admission:
    """Check a request against the owner's policy, datasets and approvals.

    Raises:
        NotNowError: While the study waits for the owner's decision.
        RefusedError: If the request may not run. The message may leave the site.
        StorageError: If a pending study cannot be stored.
    """
    study, has_approvals = request.study, policy.approvals.enabled
    ledger_guard.check(home, request, version=policy.version)
    dataset = datasets.resolve(home, site, study.dataset, project=None if has_approvals else study.project)
    access = dataset.access(policy)
    shares_progress = _shares_progress(policy, request)
    gap = code_gap(policy, request)
    if gap and policy.apps.trusted_keys and approvals.is_signed(request, policy.apps.trusted_keys):
        gap = code_gap(policy, request, is_signed=True)
    base_gap = _base.gap(policy, request)
    if not has_approvals:
        gap = gap or base_gap
        if gap:
            approvals.keep_for_review(home, request, dataset.name, gap)
            raise RefusedError(gap)
        # The pipeline refuses columns, selections and analyses that are not allowed.
        return Admission(dataset, access, shares_progress=shares_progress)

    gaps = [gap] if gap else []
    if base_gap:
        gaps.append(base_gap)
    if not dataset.allows(study.project):
        gaps.append(f"the project {study.project or '(none)'} is not among the dataset's projects")
    if unlisted := access.unlisted(columns_of(request.job.task) or () if request.job else (), dataset.task):
        gaps.append(f"the columns {', '.join(unlisted)} are not among the dataset's columns")
    kind, idle_gaps = _analysis_kind(request), list[str]()
    for part in kinds_in(request.job.task) if kind and request.job else ():
        if part not in policy.analysis_limits.allowed:
            gap = f"{part} is not in analyses.allow; the centre would receive {DISCLOSES[part]}"
            (gaps if _may_fit(request) else idle_gaps).append(gap)
    is_by_site = kind and request.job and any(table.get("by_site") for table in tables_of(request.job.task))
    if is_by_site and not policy.analyses.site_estimates:
        (gaps if _may_fit(request) else idle_gaps).append(_BY_SITE)
    undeclared = _undeclared(policy, request, dataset)
    approval = approvals.decide(home, policy, request, dataset, gaps, idle_gaps=idle_gaps, undeclared=undeclared)
    if approval.is_approved:
        access = dataclasses.replace(
            access,
            approved_analysis=kind,
            row_rule=approval.row_rule,
            approved_selections=policy.controls_selections or _has_expressions(request) or None,
        )
    if access.columns is not None and approval.columns:
        access = dataclasses.replace(access, columns=(*access.columns, *approval.columns))
    return Admission(dataset, access, approval=approval, shares_progress=shares_progress)


def code_gap(policy: Policy, request: SiteRequest, *, is_signed: bool = False) -> str:
    """Return why the policy does not cover a request's code, or an empty string. The text may leave the site.

    Args:
        policy: The owner's policy.
        request: The request.
        is_signed: Whether one of ``apps.trusted_keys`` has signed the app.
    """
    return app_gap(policy, request.app_digest, is_builtin=request.is_builtin, is_signed=is_signed)


def _shares_progress(policy: Policy, request: SiteRequest) -> bool:
    """Whether the fraction done may leave the site. It can depend on the records, and is neither masked nor noised.

    A Flower app's never does, because the site cannot tell from one message how the app protects its results.
    """
    if request.job is None or policy.needs_noise or policy.secagg.required or policy.data.secagg_only:
        return False
    if request.job.request.phase == "secagg" or privacy_terms(request.job.request) is not None:
        return False
    try:
        return MinimumProtection.decode(request.study.protection) == MinimumProtection()
    except ConfigError:
        return False


def _has_expressions(request: SiteRequest) -> bool:
    """Whether a request may have a filter or derived terms. A study's subgroups have both."""
    task = request.job.task if request.job and isinstance(request.job.task, dict) else {}
    return any(table.get(key) for table in tables_of(task) for key in ("filter", "formula", "subgroups"))


def _undeclared(policy: Policy, request: SiteRequest, dataset: Dataset) -> tuple[_selections.Selection, ...]:
    """Return the selections that wait for the owner. The gate refuses a request without the declared protection."""
    if not (request.job and (policy.controls_selections or (request.is_builtin and _has_expressions(request)))):
        return ()
    try:
        is_private = MinimumProtection.decode(request.study.protection).epsilon is not None
        found = _selections.selections_of(request.job.task, request.split)
        return _selections.undeclared(found, policy, dataset.access(policy), dataset.task, is_private=is_private)
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err
    except (TypeError, ValueError, RecursionError, OverflowError) as err:
        raise RefusedError("the request's settings are malformed") from err


def _analysis_kind(request: SiteRequest) -> str | None:
    """Return the kind of analysis that an approval would cover. Only its code shows whether a custom task is one."""
    name = request.job.task.get("name") if request.job and isinstance(request.job.task, dict) else None
    return name if name in registry.ANALYSES else CUSTOM if ":" in str(name) else None


def _may_fit(request: SiteRequest) -> bool:
    """Whether a request is a sum of a fit or the data check before it, unlike the requests of an evaluation."""
    assert request.job
    try:
        operation = operation_of(request.job.request)
        return isinstance(operation, CheckData) or is_fit_request(request.job.request, operation=operation)
    except (ConfigError, AttributeError, TypeError, ValueError):
        return True
