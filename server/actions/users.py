"""User actions: accounts, roles, access tokens and browser sessions. Called by the API and ``fl server user``.

A secret (an access token or a session cookie) is shown once to its owner, and the store keeps only its SHA-256.
Secrets have 256 random bits, so a slow password hash would add no protection.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
import secrets
import time
from collections.abc import Callable, Sequence
from typing import cast

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session

from fl.config import check_range, names, unknown
from fl.errors import ConfigError, InputError
from server.settings.access import Role, check_role
from server.store import Store, audit
from server.store.audit import Actor
from server.store.tables import AccessToken, User, WebSession
from server.views.model.models import NewToken

TOKEN_PREFIX = "fl_"  # noqa: S105  # a fixed prefix, so that secret scanners recognise leaked tokens
TOKEN_DAYS = 90.0
MAX_TOKEN_DAYS = 730.0
LOCAL = "local"
"""Reserved user name of the local operator on the centre's host."""

SUBMIT_CODE = "submit-code"
"""The permission to upload a custom task or a Flower app."""

DAY_S = 86_400.0


@dataclasses.dataclass(frozen=True, slots=True)
class Person:
    """An authenticated user."""

    number: int
    name: str
    role: Role
    projects: tuple[str, ...] | None
    """Projects whose runs the user can see; ``None`` for all."""


@dataclasses.dataclass(frozen=True, slots=True)
class NewSession:
    """A newly created browser session."""

    secret: str
    """The cookie's value, shown once."""
    csrf: str
    expires_s: float


def digest(secret: str) -> str:
    """Return the hash under which a secret is stored."""
    return hashlib.sha256(secret.encode()).hexdigest()


class UserActions:
    """Actions on users, tokens and sessions, each recorded in the audit log.

    Args:
        store: The centre's database.
        now: The clock, for tests.
    """

    def __init__(self, store: Store, *, now: Callable[[], float] = time.time) -> None:
        self.store = store
        self.now = now

    # ---- users ----

    def add_user(self, actor: Actor, name: str, role: str = "viewer", projects: Sequence[str] = ("*",)) -> None:
        """Create a user, who then needs an access token or an identity provider account to sign in.

        Raises:
            ConfigError: If the name is in use, or the role or a project is invalid.
        """
        check_role(role)
        project_names = check_projects(projects)
        names.USER.check(name)
        if name == LOCAL:
            raise ConfigError(f"{name} is reserved for the local operator", hint="choose another name")
        with self.store.write() as session:
            if session.scalar(select(User).where(User.name == name)):
                raise ConfigError(f"user {name} already exists", hint=f"fl server user role {name} {role}")
            session.add(User(name=name, role=role, projects=json.dumps(project_names), created_s=self.now()))
            audit.append(session, actor, "user.add", name, after={"role": role, "projects": project_names})

    def set_role(self, actor: Actor, name: str, role: str, projects: Sequence[str] | None = None) -> None:
        """Change a user's role and projects, effective from their next request.

        Raises:
            ConfigError: If there is no such user, or it is the last admin.
        """
        check_role(role)
        with self.store.write() as session:
            user = find_user(session, name)
            before = {"role": user.role, "projects": json.loads(user.projects)}
            if user.role == "admin" and role != "admin":
                _check_not_last_admin(session, user)
            user.role = role
            if projects is not None:
                user.projects = json.dumps(check_projects(projects))
            after = {"role": role, "projects": json.loads(user.projects)}
            audit.append(session, actor, "user.role", name, before=before, after=after)

    def set_permission(self, actor: Actor, name: str, permission: str, *, is_granted: bool) -> None:
        """Grant or revoke a permission that no role includes, effective from the user's next request.

        Raises:
            ConfigError: If there is no such user or permission.
        """
        if permission != SUBMIT_CODE:
            raise unknown("permission", permission[:80], [SUBMIT_CODE])
        with self.store.write() as session:
            user = find_user(session, name)
            before, user.may_submit_code = user.may_submit_code, is_granted
            action = "user.grant" if is_granted else "user.revoke"
            audit.append(session, actor, action, name, before={permission: before}, after={permission: is_granted})

    def disable_user(self, actor: Actor, name: str) -> None:
        """Disable a user and revoke their tokens and sessions. The name stays in the audit log and stays reserved.

        Raises:
            ConfigError: If the user does not exist, is already disabled, or is the last admin.
        """
        with self.store.write() as session:
            user = find_user(session, name)
            if user.disabled_s is not None:
                raise ConfigError(f"{name} is already disabled", hint=f"fl server user enable {name}")
            _check_not_last_admin(session, user)
            user.disabled_s = self.now()
            for token in session.scalars(
                select(AccessToken).where(AccessToken.user == user.number, AccessToken.revoked_s.is_(None))
            ):
                token.revoked_s = self.now()
            session.execute(delete(WebSession).where(WebSession.user == user.number))
            audit.append(session, actor, "user.disable", name)

    def enable_user(self, actor: Actor, name: str) -> None:
        """Enable a disabled user, who then needs new tokens.

        Raises:
            ConfigError: If there is no such user, or it is not disabled.
        """
        with self.store.write() as session:
            user = find_user(session, name)
            if user.disabled_s is None:
                raise ConfigError(f"{name} is not disabled", hint="fl server user list")
            user.disabled_s = None
            audit.append(session, actor, "user.enable", name)

    # ---- tokens ----

    def add_token(
        self, actor: Actor, user: str, name: str = "", *, days: float = TOKEN_DAYS, prefix: str = TOKEN_PREFIX
    ) -> NewToken:
        """Create an access token.

        Args:
            actor: The requester.
            user: The token's owner.
            name: A label for the token's purpose.
            days: Validity period.
            prefix: The start of the secret, which determines the routes that accept it.

        Raises:
            ConfigError: If there is no such user, or it is disabled.
        """
        check_range("days", days, above=0, at_most=MAX_TOKEN_DAYS)
        secret, now_s = prefix + secrets.token_urlsafe(32), self.now()
        expires_s = now_s + days * DAY_S
        with self.store.write() as session:
            row = find_user(session, user)
            if row.disabled_s is not None:
                raise ConfigError(f"{user} is disabled", hint=f"fl server user enable {user}")
            token = AccessToken(
                sha256=digest(secret), user=row.number, name=name[:64], created_s=now_s, expires_s=expires_s
            )
            session.add(token)
            facts = {"id": token.sha256[:12], "name": token.name, "expires_s": round(expires_s)}
            audit.append(session, actor, "token.add", user, after=facts)
        return NewToken(secret, user, name[:64], expires_s)

    def revoke_token(self, actor: Actor, user: str, id: str) -> None:
        """Revoke an access token, effective from the next request.

        Args:
            actor: The requester.
            user: The token's owner.
            id: The first 12 characters of its hash, as lists show them.

        Raises:
            ConfigError: If the user has no such active token.
        """
        with self.store.write() as session:
            row = find_user(session, user)
            tokens = session.scalars(select(AccessToken).where(AccessToken.user == row.number)).all()
            found = [token for token in tokens if len(id) >= 8 and token.sha256.startswith(id)]
            if len(found) != 1 or found[0].revoked_s is not None:
                raise ConfigError(f"{user} has no active token {id[:12]}", hint="fl server user list")
            found[0].revoked_s = self.now()
            audit.append(session, actor, "token.revoke", user, before={"id": id[:12], "name": found[0].name})

    def find_token(self, secret: str) -> Person | None:
        """Return a token's owner; ``None`` if the token is unknown, revoked or expired, or the user is disabled."""
        with self.store.read() as session:
            token = session.get(AccessToken, digest(secret))
            if token is None or token.revoked_s is not None or token.expires_s < self.now():
                return None
            user = session.get_one(User, token.user)
            used_s = token.used_s or 0.0
        if user.disabled_s is not None:
            return None
        if self.now() - used_s > 60:  # at most one write per minute
            with self.store.write() as session:
                session.get_one(AccessToken, token.sha256).used_s = self.now()
        return person(user)

    # ---- sessions ----

    def open_session(self, actor: Actor, user: Person, *, hours: float) -> NewSession:
        """Create a browser session. It expires after ``hours``, regardless of activity."""
        secret, csrf, now_s = secrets.token_urlsafe(32), secrets.token_urlsafe(32), self.now()
        with self.store.write() as session:
            session.execute(delete(WebSession).where(WebSession.expires_s < now_s))
            row = WebSession(
                sha256=digest(secret), user=user.number, csrf=csrf, created_s=now_s, expires_s=now_s + hours * 3600
            )
            session.add(row)
            audit.append(session, actor, "session.open", user.name)
        return NewSession(secret, csrf, now_s + hours * 3600)

    def find_session(self, secret: str) -> tuple[Person, str] | None:
        """Return the user and CSRF token of a session cookie; ``None`` if the session is unknown or expired."""
        with self.store.read() as session:
            found = session.get(WebSession, digest(secret))
            if found is None or found.expires_s < self.now():
                return None
            user = session.get_one(User, found.user)
        return None if user.disabled_s is not None else (person(user), found.csrf)

    def close_session(self, actor: Actor, secret: str) -> None:
        """Delete a browser session, if it exists."""
        with self.store.write() as session:
            found = session.get(WebSession, digest(secret))
            if found is not None:
                session.delete(found)
                audit.append(session, actor, "session.close", session.get_one(User, found.user).name)

    def sign_in_from_provider(
        self, actor: Actor, subject: str, name: str, role: str, projects: Sequence[str]
    ) -> Person:
        """Return the user that the identity provider authenticated, creating it or updating its role and projects.

        Args:
            actor: The user and the client address.
            subject: Issuer and subject, which identify the user regardless of the name.
            name: Preferred user name; gets a suffix if it is in use.
            role: The role mapped from the user's groups.
            projects: The projects mapped from the user's groups.

        Raises:
            ConfigError: If the user is disabled at this centre.
        """
        check_role(role)
        project_names = check_projects(projects)
        with self.store.write() as session:
            user = session.scalar(select(User).where(User.subject == subject))
            if user is None:
                user = User(
                    name=_free_name(session, name),
                    role=role,
                    projects=json.dumps(project_names),
                    subject=subject,
                    created_s=self.now(),
                )
                session.add(user)
                audit.append(session, actor, "user.add", user.name, after={"role": role, "projects": project_names})
            elif user.disabled_s is not None:
                raise ConfigError(f"{user.name} is disabled at this centre", hint="ask an admin: fl server user enable")
            elif (user.role, json.loads(user.projects)) != (role, project_names):
                before = {"role": user.role, "projects": json.loads(user.projects)}
                user.role, user.projects = role, json.dumps(project_names)
                after = {"role": role, "projects": project_names}
                audit.append(session, actor, "user.role", user.name, before=before, after=after)
            session.flush()
            return person(user)


def person(user: User) -> Person:
    """Convert a user row to a ``Person``."""
    projects = tuple(json.loads(user.projects))
    sees_all_projects = user.role == "admin" or "*" in projects
    return Person(user.number, user.name, cast(Role, user.role), None if sees_all_projects else projects)


def find_user(session: Session, name: str) -> User:
    """Return a user's row.

    Raises:
        ConfigError: If the user does not exist; the hint suggests the closest name.
    """
    row = session.scalar(select(User).where(User.name == name))
    if row is None:
        raise unknown("user", name[:80], list(session.scalars(select(User.name))))
    return row


def check_projects(projects: Sequence[str]) -> list[str]:
    """Validate project names and return them sorted and without duplicates.

    Raises:
        InputError: If the list is empty or a name is invalid.
    """
    if not projects:
        raise InputError("a user needs at least one project", hint='"*" means all projects')
    for project in projects:
        check_project(project, also_all=True)
    return sorted(set(projects))


def check_project(project: str, *, also_all: bool = False) -> str:
    """Validate and return a project name.

    Raises:
        InputError: If the name is invalid.
    """
    return project if also_all and project == "*" else names.PROJECT.check(project)


def _check_not_last_admin(session: Session, user: User) -> None:
    if user.role != "admin":
        return
    admins = session.scalar(
        select(func.count()).select_from(User).where(User.role == "admin", User.disabled_s.is_(None))
    )
    if admins == 1 and user.disabled_s is None:
        raise ConfigError(
            f"{user.name} is the last admin", hint="add another admin first: fl server user role NAME admin"
        )


def _free_name(session: Session, name: str) -> str:
    """Return an unused user name. The provider chooses its names freely, so they may collide with existing users."""
    base = "".join(letter if re.match(r"[A-Za-z0-9._@+-]", letter) else "-" for letter in name).strip("-._@+")[:56]
    base, number = base or "user", 1
    found = base if base != LOCAL else f"{base}-2"
    while session.scalar(select(User.number).where(User.name == found)):
        number += 1
        found = f"{base}-{number}"
    return found
