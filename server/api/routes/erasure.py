"""API routes that find what was derived from a site's data, and erase a model's weights."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query, Request
from pydantic import BaseModel, ConfigDict

from server.api.auth import Admin, Viewer
from server.api.context import context_of
from server.api.routes.retention import ModelNumber
from server.views.model.derived import Derived, derived
from server.views.model.erasure import Erasure

router = APIRouter(tags=["models"])


class ErasureRequest(BaseModel):
    """Why a model is erased. Its card and the audit log keep the reason."""

    model_config = ConfigDict(extra="forbid")

    reason: str


@router.get("/derived")
def list_derived(
    request: Request,
    current: Viewer,
    site: Annotated[str, Query(max_length=63, description="A site's current or former ID.")] = "",
    dataset: Annotated[str, Query(max_length=200, description="A dataset's name in the runs.")] = "",
) -> Derived:
    """List the models and runs that used a site or a dataset, and their descendants, with aliases and releases."""
    context = context_of(request)
    with context.store.read() as session:
        return derived(session, context.home, site=site, dataset=dataset, visible=current.visible)


@router.get("/models/{number}/erasure")
def plan_erasure(request: Request, current: Admin, number: ModelNumber) -> Erasure:
    """Check that a model can be erased, and get the copies that this would remove or leave."""
    return context_of(request).actions.retention.erase_model(current.actor, number, dry_run=True)


@router.post("/models/{number}/erasure")
def erase_model(request: Request, current: Admin, number: ModelNumber, body: ErasureRequest) -> Erasure:
    """Erase a model's weights, delete its run and withdraw its releases. Its card remains."""
    return context_of(request).actions.retention.erase_model(current.actor, number, reason=body.reason)
