"""The route through which ``fl fleet`` records its rollouts in the audit log."""

from __future__ import annotations

from typing import Annotated, Literal

from fastapi import APIRouter, Request
from fastapi import Path as InPath
from pydantic import BaseModel, ConfigDict, Field

from server.api.auth import SiteOperator
from server.api.context import context_of

router = APIRouter(tags=["sites"])

Fleet = Annotated[str, InPath(max_length=63, pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", description="A fleet's name.")]


class RolloutNote(BaseModel):
    """One step of a rollout."""

    model_config = ConfigDict(extra="forbid")

    rollout: Annotated[str, Field(min_length=1, max_length=60, description="The rollout's id.")]
    what: Literal["begin", "resume", "wave", "end", "rollback"]
    version: Annotated[str, Field(max_length=64, description="The release being deployed.")]
    status: Annotated[str, Field(max_length=32, description="The rollout's current status.")]
    wave: Annotated[str, Field(max_length=64, description="The completed wave.")] = ""
    reason: Annotated[str, Field(max_length=500)] = ""
    sites: Annotated[
        dict[str, Annotated[int, Field(ge=0)]], Field(max_length=20, description="How many sites have each status.")
    ] = {}


@router.post("/fleets/{fleet}/rollouts", status_code=204)
def note_rollout(request: Request, current: SiteOperator, fleet: Fleet, note: RolloutNote) -> None:
    """Record that a rollout started, completed a wave, or ended."""
    facts = note.model_dump(exclude={"rollout", "what"}, exclude_defaults=True)
    context_of(request).actions.server.note_rollout(current.actor, f"{fleet}/{note.rollout}", note.what, facts)
