"""API routes that delete runs and models, and preview the retention policy."""

from __future__ import annotations

import dataclasses
from typing import Annotated

from fastapi import APIRouter, Path, Query, Request

from server.api.auth import Operator, Viewer
from server.api.context import context_of
from server.views.page import MAX_PAGE_SIZE
from server.views.retention import Deletion, RetentionPreview

router = APIRouter(tags=["retention"])

RunName = Annotated[str, Path(max_length=128)]
ModelNumber = Annotated[int, Path(ge=1, le=2**31 - 1)]
Days = Annotated[float | None, Query(description="Instead of the value in `[retention]`.")]


@router.get("/runs/{name}/deletion")
def plan_run_deletion(request: Request, current: Operator, name: RunName) -> Deletion:
    """Check that a run can be deleted, and get the space that this would free."""
    return context_of(request).actions.retention.delete_run(current.actor, name, dry_run=True, visible=current.visible)


@router.delete("/runs/{name}")
def delete_run(request: Request, current: Operator, name: RunName) -> Deletion:
    """Delete a finished run. Its registered models remain."""
    return context_of(request).actions.retention.delete_run(current.actor, name, visible=current.visible)


@router.get("/models/{number}/deletion")
def plan_model_deletion(request: Request, current: Operator, number: ModelNumber) -> Deletion:
    """Check that a model can be deleted, and get the space that this would free."""
    actions = context_of(request).actions.retention
    return actions.delete_model(current.actor, number, dry_run=True, visible=current.visible)


@router.delete("/models/{number}")
def delete_model(request: Request, current: Operator, number: ModelNumber) -> Deletion:
    """Delete a model if neither it nor a descendant ever had an alias or a release."""
    return context_of(request).actions.retention.delete_model(current.actor, number, visible=current.visible)


@router.get("/retention")
def preview_retention(
    request: Request,
    current: Viewer,
    max_age_days: Days = None,
    keep_last: Annotated[int | None, Query(description="Instead of the value in `[retention]`.")] = None,
    model_max_age_days: Days = None,
    limit: Annotated[int, Query(ge=1, le=MAX_PAGE_SIZE)] = 50,
) -> RetentionPreview:
    """Get the retention policy, and the runs and models that it would delete now."""
    actions = context_of(request).actions.retention
    policy = actions.policy()
    policy = dataclasses.replace(
        policy,
        max_age_days=policy.max_age_days if max_age_days is None else max_age_days,
        keep_last=policy.keep_last if keep_last is None else keep_last,
        model_max_age_days=policy.model_max_age_days if model_max_age_days is None else model_max_age_days,
    )
    return actions.preview(policy, limit=limit, visible=current.visible)
