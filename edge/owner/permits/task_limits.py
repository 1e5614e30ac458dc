"""Decodes an admitted request as its task has, so that the limits which tasks enforce can be checked outside one."""

from __future__ import annotations

import dataclasses

from edge.home import Home
from edge.owner.approvals.checkable_task import checkable_task
from edge.owner.datasets import Dataset
from edge.request import SiteRequest
from fl.config.fields import field_values
from fl.data.access import DataAccess
from fl.errors import FLError, InputError, RefusedError
from fl.policy import restrictions
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.request import DecodedRequest, is_fit_request
from fl.protocol.operations import operation_of, privacy_terms
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.registry.columns import columns_of
from fl.tasks.registry.unloaded import UnloadedTask


@dataclasses.dataclass(frozen=True, slots=True)
class Limits:
    """What a task is given to enforce."""

    policy: Policy
    access: DataAccess


def recheck(
    home: Home, request: SiteRequest, dataset: Dataset, before: Limits, after: Limits, *, rows: int | None
) -> str:
    """Return the name of a stricter limit that only a new task could apply; empty if the request is still allowed.

    Raises:
        InputError: If a new task would refuse the request.
    """
    if request.job is None:
        return restrictions.recheck_app(after.policy, before.policy)
    try:
        job = _decode(home, request, dataset, after)
        key = restrictions.recheck(job, before.policy, rows=rows, has_base=bool(request.job.task.get("base")))
    except InputError:
        raise
    except (FLError, TypeError, ValueError, LookupError, AttributeError) as err:
        raise RefusedError("the request's settings are malformed") from err
    if not key and isinstance(job.task, UnloadedTask):
        return _narrowed_offer(request, dataset, before, after)
    return key


def _decode(home: Home, request: SiteRequest, dataset: Dataset, limits: Limits) -> DecodedRequest:
    assert request.job
    asked = request.job.request
    policy = OwnerPolicy(**field_values(limits.policy)).with_aliases()
    task = checkable_task(request.job.task)
    terms = privacy_terms(asked)
    protects = None if terms is None else terms["terms"].get("protects", "record")
    site = Site("", dataset.path, task=dataset.task, split=request.split, access=limits.access)
    site = policy.restrict(site, protects, is_masked=asked.phase == "secagg")
    private = None
    if terms is not None:
        from fl.worker import privacy  # other runs do not need its imports

        group = getattr(task, "group", policy.privacy.group)
        accepted = privacy.accept(terms, home.secagg, group, policy=policy.privacy, budget=site.access.budget)
        private = privacy.PrivateSite(task, TrainingConfig(), site, *accepted)
    return DecodedRequest(
        request=asked,
        operation=operation_of(asked),
        arrays=None,
        task=task,
        training=TrainingConfig(),
        site=site,
        secure=object() if (home.secagg / "authority.pub").exists() else None,
        private=private,
        directory=None,
        policy=policy,
    )


def _narrowed_offer(request: SiteRequest, dataset: Dataset, before: Limits, after: Limits) -> str:
    """Stand in for the checks that need the real task. Custom code may use any column that it was offered."""
    assert request.job
    columns = columns_of(request.job.task)
    if columns is not None:
        return "the dataset's columns" if after.access.unlisted(columns, dataset.task) else ""
    if restrictions.is_narrower(before.access.columns, after.access.columns):
        return "the dataset's columns"
    is_fit = is_fit_request(request.job.request)
    return "[analyses]" if is_fit and before.policy.analyses != after.policy.analyses else ""
