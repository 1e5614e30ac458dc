"""Finds a request's gaps: what it asks for beyond the owner's policy and the dataset's offer. No data is read."""

from __future__ import annotations

import dataclasses

from edge.approvals import _base, gate
from edge.datasets import Dataset
from edge.request import SiteRequest
from fl.config._task_specs import kinds_in, tables_of
from fl.errors import ConfigError, RefusedError
from fl.policy import _selections
from fl.policy._request import is_fit_request
from fl.policy.analyses import _BY_SITE, CUSTOM, DISCLOSES
from fl.policy.loader import Policy
from fl.policy.site_checks import app_gap
from fl.protocol.operations import CheckData, operation_of
from fl.protocol.protection import MinimumProtection
from fl.tasks import registry
from fl.tasks.columns import columns_of


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Gaps:
    """Why a request needs an approval."""

    active: list[str]
    idle: list[str]
    """Gaps that concern only other requests of the study."""
    undeclared: tuple[_selections.Selection, ...]


def find(policy: Policy, request: SiteRequest, dataset: Dataset) -> Gaps:
    """Return a request's gaps; raises ``RefusedError`` if the request is invalid."""
    active = [*of_code(policy, request), *_of_offer(policy, request, dataset)]
    of_analyses = _of_analyses(policy, request)
    undeclared = _undeclared(policy, request, dataset)
    if of_analyses and not _may_fit(request):  # evaluating a fitted model discloses none of the fit's sums
        return Gaps(active=active, idle=of_analyses, undeclared=undeclared)
    return Gaps(active=[*active, *of_analyses], idle=[], undeclared=undeclared)


def of_code(policy: Policy, request: SiteRequest) -> list[str]:
    """Return the gaps in the code and in a sent base model. The texts may leave the site."""
    gap = app_gap(policy, request.app_digest, is_builtin=request.is_builtin)
    if gap and gate.is_signed(request, policy.apps.trusted_keys):  # only now, because this reads the whole bundle
        gap = app_gap(policy, request.app_digest, is_builtin=request.is_builtin, is_signed=True)
    return [text for text in (gap, _base.gap(policy, request)) if text]


def _of_offer(policy: Policy, request: SiteRequest, dataset: Dataset) -> list[str]:
    gaps = []
    project = request.study.project
    if not dataset.allows(project):
        gaps.append(f"the project {project or '(none)'} is not among the dataset's projects")
    columns = columns_of(request.job.task) if request.job else None
    if unlisted := dataset.access(policy).unlisted(columns or (), dataset.task):
        gaps.append(f"the columns {', '.join(unlisted)} are not among the dataset's columns")
    return gaps


def _of_analyses(policy: Policy, request: SiteRequest) -> list[str]:
    if not (request.job and analysis_kind(request)):
        return []
    unlisted = [kind for kind in kinds_in(request.job.task) if kind not in policy.analysis_limits.allowed]
    gaps = [f"{kind} is not in analyses.allow; the centre would receive {DISCLOSES[kind]}" for kind in unlisted]
    is_by_site = any(table.get("by_site") for table in tables_of(request.job.task))
    if is_by_site and not policy.analyses.site_estimates:
        gaps.append(_BY_SITE)
    return gaps


def has_expressions(request: SiteRequest) -> bool:
    """Whether a request may have a filter or derived terms. A study's subgroups have both."""
    task = request.job.task if request.job and isinstance(request.job.task, dict) else {}
    return any(table.get(key) for table in tables_of(task) for key in ("filter", "formula", "subgroups"))


def _undeclared(policy: Policy, request: SiteRequest, dataset: Dataset) -> tuple[_selections.Selection, ...]:
    """Return the selections that wait for the owner. The gate refuses a request without the declared protection."""
    if not (request.job and (policy.controls_selections or (request.is_builtin and has_expressions(request)))):
        return ()
    try:
        is_private = MinimumProtection.decode(request.study.protection).epsilon is not None
        found = _selections.selections_of(request.job.task, request.split)
        return _selections.undeclared(found, policy, dataset.access(policy), dataset.task, is_private=is_private)
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err
    except (TypeError, ValueError, RecursionError, OverflowError) as err:
        raise RefusedError("the request's settings are malformed") from err


def analysis_kind(request: SiteRequest) -> str | None:
    """Return the kind of analysis that an approval would cover. Only its code shows whether a custom task is one."""
    name = request.job.task.get("name") if request.job and isinstance(request.job.task, dict) else None
    if name in registry.ANALYSES:
        return str(name)
    return CUSTOM if ":" in str(name) else None


def _may_fit(request: SiteRequest) -> bool:
    """Whether a request is a sum of a fit or the data check before it, unlike the requests of an evaluation."""
    assert request.job
    try:
        operation = operation_of(request.job.request)
        return isinstance(operation, CheckData) or is_fit_request(request.job.request, operation=operation)
    except (ConfigError, AttributeError, TypeError, ValueError):
        return True
