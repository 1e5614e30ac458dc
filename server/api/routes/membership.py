"""API routes for administering a centre from another computer: the site registry, the roster and the CA."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Request
from pydantic import BaseModel, ConfigDict, Field

from server.api.auth import SiteOperator, Viewer
from server.api.context import context_of
from server.api.routes.sites import Id
from server.registry import enrolment
from server.registry.registrar import Registrar
from server.views import membership as views

router = APIRouter(tags=["sites"])


class SignedRoster(BaseModel):
    """A roster that was signed with the centre's roster signing key."""

    model_config = ConfigDict(extra="forbid")
    signed: Annotated[str, Field(min_length=1, description="The file's text, with its signature line.")]


@router.get("/authorities")
def show_authorities(request: Request, current: Viewer) -> dict[str, str]:
    """Get the certificates of the centre's CA and of any successor, as `pem`."""
    return {"pem": _registrar(request).ca.bundle().decode()}


@router.get("/centre")
def show_centre(request: Request, current: SiteOperator) -> dict[str, Any]:
    """Get the centre's release, addresses, CAs, roster version and site counts."""
    return views.settings(_registrar(request))


@router.get("/registry/sites")
def list_registered_sites(request: Request, current: SiteOperator) -> list[views.RegisteredSite]:
    """List all sites with their fingerprints, certificates and total traffic."""
    return views.registered_sites(_registrar(request))


@router.get("/registry/sites/{id}")
def show_registered_site(request: Request, current: SiteOperator, id: Id) -> views.RegisteredSite:
    """Get a site's registration, last report and complete history."""
    return views.registered_site(_registrar(request), id)


@router.get("/registry/requests")
def list_join_requests(request: Request, current: SiteOperator) -> list[enrolment.WaitingSite]:
    """List the sites that await approval, the oldest request first."""
    return enrolment.waiting(_registrar(request).enrolment)


@router.get("/roster")
def show_roster(request: Request, current: SiteOperator) -> views.RosterState:
    """Get the installed roster and the draft of the next one."""
    return views.roster_state(_registrar(request))


@router.put("/roster", status_code=204)
def install_roster(request: Request, current: SiteOperator, given: SignedRoster) -> None:
    """Install a signed roster that is newer than the installed one."""
    context_of(request).actions.server.install_roster(current.actor, given.signed.encode())


def _registrar(request: Request) -> Registrar:
    return context_of(request).actions.registrar
