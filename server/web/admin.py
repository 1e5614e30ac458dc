"""The administration pages: users and their tokens, projects, and site invitations.

A new access token or join token is shown in the response to its form, never through a redirect, so that it appears in
no URL or browser history.
"""

from __future__ import annotations

import time
import urllib.parse
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Form, Query, Request
from fastapi.responses import Response

from fl.errors import InputError
from fl.link.token import JoinToken
from fl.secagg.identity import fingerprint
from fl.web.forms import State
from server.actions.authorisation import server_config
from server.actions.projects import MAX_DESCRIPTION
from server.actions.users import MAX_TOKEN_DAYS, SUBMIT_CODE, TOKEN_DAYS, find_user
from server.api.auth import CurrentUser
from server.api.context import context_of
from server.settings.access import ROLES
from server.settings.projects import ALL_PROJECTS
from server.store import token_origins
from server.store.database import Session
from server.views import projects as views
from server.views.model.models import TokenRow, UserRow, token_rows, users
from server.views.page import NotFoundError
from server.views.site.invitations import invitations, unused_token_ids
from server.web import form_states
from server.web.forms import AdminForm, SiteOperatorForm, UserForm
from server.web.page import authenticate_view, number, redirect_with_message, render

router = APIRouter(prefix="/admin")

Text = Annotated[str, Form(max_length=128)]
Description = Annotated[str, Form(max_length=MAX_DESCRIPTION)]
Projects = Annotated[list[str] | None, Form(max_length=100)]
MAX_INVITATION_HOURS = 720
MAX_NAMED_TOKENS = 20
INVALID = 422


@router.get("")
def show_admin(request: Request) -> Response:
    """Redirect to the first administration page that the user may see."""
    current = authenticate_view(request)
    current.check_sites()
    return redirect_with_message("/admin/users" if current.may("admin") else "/admin/invitations")


# ---- users ----


@router.get("/users")
def show_users(request: Request) -> Response:
    """Render the users and the form for a new one."""
    return _users_page(request, _admin(request))


@router.post("/users")
def add_user(
    request: Request, form: AdminForm, name: Text = "", role: Text = "viewer", project: Projects = None
) -> Response:
    """Create a user, and show their first access token."""
    current = form.current
    actions = context_of(request).actions.users
    name = name.strip()

    def act() -> Response:
        actions.add_user(current.actor, name, role, _chosen(role, project))
        token = actions.add_token(current.actor, name, "first")
        return render(request, "admin_token.html", current, access=token)

    try:
        return form.apply(act)
    except InputError as err:
        entered = {"name": name, "role": role, "projects": project or ()}
        return _users_page(request, current, status=INVALID, error=err, form=entered)


@router.get("/users/{name}")
def show_user(request: Request, name: str) -> Response:
    """Render a user's access and tokens."""
    return _user_page(request, _admin(request), name)


@router.post("/users/{name}/access")
def save_access(
    request: Request, form: AdminForm, name: str, role: Text = "", project: Projects = None, submit_code: Text = ""
) -> Response:
    """Change a user's role, projects and permissions."""
    current = form.current
    actions = context_of(request).actions.users

    def act() -> Response:
        others: Sequence[TokenRow] = ()
        if role:  # the form has none if the identity provider decides it
            others = actions.set_role(current.actor, name, role, _chosen(role, project))
        actions.set_permission(current.actor, name, SUBMIT_CODE, is_granted=bool(submit_code))
        is_demoted = name == current.name and role not in ("", "admin")
        path = "/" if is_demoted else _user_path(name)
        return redirect_with_message(path, "The access is saved." + _describe_created(others))

    return _change_user(request, form, name, act, lambda session: form_states.access(_user(session, name)))


@router.post("/users/{name}/token")
def add_token(
    request: Request, form: AdminForm, name: str, purpose: Text = "", days: Text = f"{TOKEN_DAYS:.0f}"
) -> Response:
    """Create an access token, and show it."""

    def act() -> Response:
        valid_days = number(days, "the validity in days", least=1, most=int(MAX_TOKEN_DAYS))
        token = context_of(request).actions.users.add_token(form.current.actor, name, purpose, days=valid_days)
        return render(request, "admin_token.html", form.current, access=token)

    return _change_user(request, form, name, act, lambda session: form_states.access(_user(session, name)))


@router.post("/users/{name}/revoke")
def revoke_token(request: Request, form: AdminForm, name: str, token: Text = "", with_created: Text = "") -> Response:
    """Revoke one of a user's tokens."""

    def state(session: Session) -> State:
        found = next((row for row in _user(session, name).tokens if row.id == token), None)
        return form_states.revocation(found) if found else {}

    def act() -> Response:
        actions = context_of(request).actions.users
        others = actions.revoke_token(form.current.actor, name, token, with_created=bool(with_created))
        message = "The token is revoked. Its sessions have ended." + _describe_created(others)
        return redirect_with_message(_user_path(name), message)

    return _change_user(request, form, name, act, state)


@router.post("/users/{name}/{change}")
def switch_user(request: Request, form: AdminForm, name: str, change: Literal["disable", "enable"]) -> Response:
    """Disable or enable a user."""
    actions = context_of(request).actions.users

    def act() -> Response:
        if change == "enable":
            actions.enable_user(form.current.actor, name)
            return redirect_with_message(_user_path(name), "The user is enabled, and needs a new token.")
        others = actions.disable_user(form.current.actor, name)
        message = "The user is disabled, and their tokens are revoked." + _describe_created(others)
        return redirect_with_message(_user_path(name), message)

    return _change_user(request, form, name, act, lambda session: form_states.account(_user(session, name)))


def _change_user(
    request: Request, form: UserForm, name: str, act: Callable[[], Response], state: Callable[[Session], State]
) -> Response:
    try:
        return form.apply(act, state=state)
    except InputError as err:
        return _user_page(request, form.current, name, status=INVALID, error=err)


def _user_path(name: str) -> str:
    return f"/admin/users/{urllib.parse.quote(name)}"


def _user(session: Session, name: str) -> UserRow:
    user = next((user for user in users(session) if user.name == name), None)
    if user is None:
        raise NotFoundError(f"no user {name[:64]}", hint="fl server user list")
    return user


def _describe_created(tokens: Sequence[TokenRow]) -> str:
    """Name the tokens that were created with an access that has ended. The message must fit into a URL."""
    if not tokens:
        return ""
    names = [f"{token.id} of {token.user}" for token in tokens[:MAX_NAMED_TOKENS]]
    if len(tokens) > MAX_NAMED_TOKENS:
        names.append(f"and {len(tokens) - MAX_NAMED_TOKENS} more")
    state = "stay valid" if tokens[0].revoked_s is None else "are revoked too"
    return f" These tokens were created with that access, and {state}: {', '.join(names)}."


def _users_page(request: Request, current: CurrentUser, **facts: Any) -> Response:
    with context_of(request).store.read() as session:
        found = users(session)
    facts = {"error": None, "form": {"name": "", "role": "viewer", "projects": ()}} | facts
    return render(request, "admin_users.html", current, users=found, roles=ROLES, projects=_projects(request), **facts)


def _user_page(request: Request, current: CurrentUser, name: str, **facts: Any) -> Response:
    with context_of(request).store.read() as session:
        user = _user(session, name)
        now_s = time.time()
        created = token_rows(session, token_origins.created_by(session, find_user(session, name), now_s), now_s)
    facts = {"error": None, "created": created, "days": TOKEN_DAYS, "max_days": MAX_TOKEN_DAYS} | facts
    return render(request, "admin_user.html", current, user=user, roles=ROLES, projects=_projects(request), **facts)


def _chosen(role: str, projects: list[str] | None) -> list[str]:
    """Return the projects that a form selects. A choice of all and some projects is ambiguous, so it is rejected."""
    if projects and ALL_PROJECTS in projects and len(set(projects)) > 1:
        raise InputError("both all projects and single projects are selected", hint="clear one of the two")
    if not projects and role != "admin":
        raise InputError("no project is selected", hint="select at least one project, or all projects")
    return projects or [ALL_PROJECTS]


# ---- projects ----


@router.get("/projects")
def show_projects(request: Request) -> Response:
    """Render the projects and the form for a new one."""
    return _projects_page(request, _admin(request))


@router.post("/projects")
def add_project(request: Request, form: AdminForm, name: Text = "", description: Description = "") -> Response:
    """Create a project."""
    name = name.strip()

    def act() -> Response:
        context_of(request).actions.projects.create(form.current.actor, name, description)
        return redirect_with_message(f"/admin/projects/{name}", "The project is created.")

    try:
        return form.apply(act)
    except InputError as err:
        entered = {"name": name, "description": description}
        return _projects_page(request, form.current, status=INVALID, error=err, form=entered)


@router.get("/projects/{name}")
def show_project(request: Request, name: str) -> Response:
    """Render a project's members and settings."""
    return _project_page(request, _admin(request), name)


@router.post("/projects/{name}/{change}")
def change_project(
    request: Request,
    form: AdminForm,
    name: str,
    change: Literal["describe", "archive", "unarchive", "add", "remove"],
    description: Description = "",
    user: Text = "",
) -> Response:
    """Describe, archive or unarchive a project, or add or remove a member."""
    current, context = form.current, context_of(request)
    actions = context.actions.projects

    def state(session: Session) -> State:
        if change in ("add", "remove"):  # these leave the other members alone
            return {}
        project = views.project(session, server_config(context.home), name)
        return form_states.description(project) if change == "describe" else form_states.archiving(project)

    def act() -> Response:
        if change == "describe":
            actions.update(current.actor, name, description=description)
            message = "The description is saved."
        elif change in ("archive", "unarchive"):
            actions.update(current.actor, name, is_archived=change == "archive")
            message = f"The project is {change}d."
        else:
            actions.set_member(current.actor, name, user, is_member=change == "add")
            message = f"{user} is {'now' if change == 'add' else 'no longer'} a member."
        return redirect_with_message(f"/admin/projects/{name}", message)

    try:
        return form.apply(act, state=state)
    except InputError as err:
        return _project_page(request, current, name, status=INVALID, error=err)


def _projects(request: Request) -> tuple[views.ProjectRow, ...]:
    context = context_of(request)
    with context.store.read() as session:
        return views.projects(session, server_config(context.home))


def _projects_page(request: Request, current: CurrentUser, **facts: Any) -> Response:
    facts = {"error": None, "form": {"name": "", "description": ""}} | facts
    return render(request, "admin_projects.html", current, projects=_projects(request), **facts)


def _project_page(request: Request, current: CurrentUser, name: str, **facts: Any) -> Response:
    context = context_of(request)
    with context.store.read() as session:
        project, found = views.project(session, server_config(context.home), name), users(session)
    return render(request, "admin_project.html", current, project=project, users=found, **({"error": None} | facts))


# ---- site invitations ----


@router.get("/invitations")
def show_invitations(request: Request, after: Annotated[str, Query(max_length=63)] = "") -> Response:
    """Render the open invitations and the form for a new one."""
    current = authenticate_view(request)
    current.check_sites()
    return _invitations_page(request, current, after)


@router.post("/invitations/{change}")
def change_invitation(
    request: Request,
    form: SiteOperatorForm,
    change: Literal["invite", "reinvite", "replace", "withdraw"],
    site: Text = "",
    hours: Text = "",
) -> Response:
    """Invite a new or an existing site and show its join token, or replace or withdraw a listed invitation."""
    current = form.current
    actions = context_of(request).actions.sites
    site = site.strip()

    def state(session: Session) -> State:
        if change in ("invite", "reinvite"):
            return {}
        return form_states.invitation(unused_token_ids(session, [site]).get(site))

    def act() -> Response:
        if change == "withdraw":
            actions.withdraw_invitation(current.actor, site)
            return redirect_with_message("/admin/invitations", f"The join token of {site} is withdrawn.")
        valid_hours = number(hours, "the validity in hours", least=1, most=MAX_INVITATION_HOURS) if hours else None
        invite = actions.invite if change == "invite" else actions.reinvite
        return _join_token_page(request, current, invite(current.actor, site, hours=valid_hours))

    try:
        return form.apply(act, state=state)
    except InputError as err:
        return _invitations_page(request, current, "", status=INVALID, error=err, form={"site": site, "hours": hours})


def _join_token_page(request: Request, current: CurrentUser, token: JoinToken) -> Response:
    return render(request, "admin_token.html", current, join=token, roster_key=fingerprint(token.roster_authority))


def _invitations_page(request: Request, current: CurrentUser, after: str, **facts: Any) -> Response:
    context = context_of(request)
    with context.store.read() as session:
        found = invitations(session, time.time(), after=after)
        token_ids = unused_token_ids(session, [row.site for row in found.items])
    facts = {"error": None, "form": {"site": "", "hours": ""}, "token_ids": token_ids} | facts
    default_hours = context.actions.registrar.enrolment.token_hours
    return render(request, "admin_invitations.html", current, invitations=found, default_hours=default_hours, **facts)


def _admin(request: Request) -> CurrentUser:
    return authenticate_view(request, role="admin")
