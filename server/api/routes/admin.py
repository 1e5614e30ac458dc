"""API routes for projects and site invitations."""

from __future__ import annotations

import time
from typing import Annotated

from fastapi import APIRouter, Path, Query, Request
from pydantic import BaseModel, ConfigDict, Field

from server.actions.authorisation import server_config
from server.actions.projects import MAX_DESCRIPTION
from server.api.auth import Admin, SiteOperator
from server.api.context import context_of
from server.views.page import MAX_PAGE_SIZE, Page
from server.views.projects import ProjectRow, projects
from server.views.site.invitations import InvitationRow, invitations

router = APIRouter()

Name = Annotated[str, Path(max_length=63, description="A project's name.")]
User = Annotated[str, Path(max_length=64, description="A user's name.")]
Description = Annotated[str, Field(max_length=MAX_DESCRIPTION)]


class NewProject(BaseModel):
    """A project to create."""

    model_config = ConfigDict(extra="forbid")
    name: Annotated[str, Field(min_length=1, max_length=63)]
    description: Description = ""


class ProjectChange(BaseModel):
    """The properties of a project to change."""

    model_config = ConfigDict(extra="forbid")
    description: Description | None = None
    is_archived: Annotated[bool | None, Field(description="An archived project cannot start or resume runs.")] = None


@router.get("/projects", tags=["people"])
def list_projects(request: Request, current: Admin) -> tuple[ProjectRow, ...]:
    """List projects with their members, weights and grants."""
    context = context_of(request)
    with context.store.read() as session:
        return projects(session, server_config(context.home))


@router.post("/projects", status_code=201, tags=["people"])
def add_project(request: Request, current: Admin, wanted: NewProject) -> None:
    """Create a project."""
    context_of(request).actions.projects.create(current.actor, wanted.name, wanted.description)


@router.patch("/projects/{name}", status_code=204, tags=["people"])
def update_project(request: Request, current: Admin, name: Name, wanted: ProjectChange) -> None:
    """Change a project's description, or archive or unarchive it."""
    actions = context_of(request).actions.projects
    actions.update(current.actor, name, description=wanted.description, is_archived=wanted.is_archived)


@router.put("/projects/{name}/members/{user}", status_code=204, tags=["people"])
def add_member(request: Request, current: Admin, name: Name, user: User) -> None:
    """Add a user to a project."""
    context_of(request).actions.projects.set_member(current.actor, name, user, is_member=True)


@router.delete("/projects/{name}/members/{user}", status_code=204, tags=["people"])
def remove_member(request: Request, current: Admin, name: Name, user: User) -> None:
    """Remove a user from a project."""
    context_of(request).actions.projects.set_member(current.actor, name, user, is_member=False)


@router.get("/invitations", tags=["sites"])
def list_invitations(
    request: Request,
    current: SiteOperator,
    limit: Annotated[int, Query(ge=1, le=MAX_PAGE_SIZE)] = MAX_PAGE_SIZE,
    after: Annotated[str, Query(max_length=63, description="`next` of the previous page.")] = "",
) -> Page[InvitationRow]:
    """List the join tokens that are unused or await approval."""
    with context_of(request).store.read() as session:
        return invitations(session, time.time(), limit=limit, after=after)


@router.delete("/invitations/{id}", status_code=204, tags=["sites"])
def withdraw_invitation(
    request: Request, current: SiteOperator, id: Annotated[str, Path(max_length=63, description="A site's id.")]
) -> None:
    """Withdraw a site's unused join token. Its current credentials, if any, stay valid."""
    context_of(request).actions.sites.withdraw_invitation(current.actor, id)
