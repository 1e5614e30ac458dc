"""Project actions: create, describe and archive projects, and assign users. Called by the API and the dashboard."""

from __future__ import annotations

import json

from sqlalchemy.orm import Session

from fl.config.lines import is_one_line
from fl.errors import BusyError, ConfigError, InputError
from server.actions.authorisation import server_config
from server.actions.context import ActionContext
from server.actions.users import UserActions, check_project, find_user
from server.settings.projects import ALL_PROJECTS
from server.store import audit
from server.store.audit import Actor
from server.store.tables import Project
from server.views import projects as views

MAX_DESCRIPTION = 500


class ProjectActions:
    """Actions on projects."""

    def __init__(self, context: ActionContext, users: UserActions) -> None:
        self._context, self._users = context, users

    def create(self, actor: Actor, name: str, description: str = "") -> None:
        """Create a project. A run or a user may also name a project that was never created.

        Raises:
            InputError: If the name or the description is invalid.
            ConfigError: If the project exists.
        """
        check_project(name)
        description = _checked(description)
        with self._context.store.write() as session:
            if any(row.name == name for row in views.projects(session, server_config(self._context.home))):
                raise ConfigError(f"project {name} already exists", hint="choose another name")
            session.add(Project(name=name, description=description, created_s=self._context.now()))
            audit.append(session, actor, "project.add", name, after={"description": description})

    def update(
        self, actor: Actor, name: str, *, description: str | None = None, is_archived: bool | None = None
    ) -> None:
        """Change a project's description, or whether it accepts new runs. Its queued and active runs continue.

        Raises:
            NotFoundError: If there is no such project.
            InputError: If the description is invalid.
        """
        with self._context.store.write() as session:
            row = self._row(session, name)
            before = _audited(row)
            if description is not None:
                row.description = _checked(description)
            if is_archived is not None:
                row.archived_s = (row.archived_s or self._context.now()) if is_archived else None
            if (after := _audited(row)) != before:
                audit.append(session, actor, "project.update", name, before=before, after=after)

    def set_member(self, actor: Actor, name: str, user: str, *, is_member: bool) -> None:
        """Add a user to a project or remove them, effective from their next request.

        Raises:
            NotFoundError: If there is no such project.
            ConfigError: If there is no such user, their access is not by project, or it is their only project.
        """
        with self._context.store.write() as session:
            self._row(session, name)  # the project outlives its last member
            row = find_user(session, user)
            assigned = set(json.loads(row.projects))
            if row.subject is not None:
                raise ConfigError(
                    f"{user}'s projects come from the identity provider", hint="change their groups there"
                )
            if ALL_PROJECTS in assigned or (row.role == "admin" and is_member):
                raise ConfigError(f"{user} has access to all projects", hint="change the user's role or projects")
            changed = assigned | {name} if is_member else assigned - {name}
            if not changed:
                raise ConfigError(
                    f"{name} is {user}'s only project", hint="assign another project first, or disable the user"
                )
            if changed != assigned:
                self._users.set_role(actor, user, row.role, sorted(changed))

    def _row(self, session: Session, name: str) -> Project:
        """Return a project's row, which is created if the project has only been named so far."""
        if (row := session.get(Project, name)) is None:
            views.project(session, server_config(self._context.home), name)
            session.add(row := Project(name=name, description="", created_s=self._context.now()))
        return row


def check_not_archived(session: Session, name: str) -> None:
    """Check that a project accepts new and resumed runs.

    Raises:
        BusyError: If it is archived.
    """
    if (row := session.get(Project, name)) is not None and row.archived_s is not None:
        raise BusyError(
            f"project {name} is archived, so it cannot start runs",
            hint="choose another project, or ask an admin to unarchive it on the dashboard's Projects page",
        )


def _checked(description: str) -> str:
    description = " ".join(description.split())
    if len(description) > MAX_DESCRIPTION or not is_one_line(description):
        raise InputError("the description is invalid", hint=f"use at most {MAX_DESCRIPTION} printable characters")
    return description


def _audited(row: Project) -> dict[str, object]:
    return {"description": row.description, "is_archived": row.archived_s is not None}
