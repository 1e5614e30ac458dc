"""User actions: accounts, roles, access tokens and browser sessions. Called by the API and ``fl server user``.

A secret (an access token or a session cookie) is shown once to its owner, and the store keeps only its SHA-256.
Secrets have 256 random bits, so a slow password hash would add no protection.

A session ends with the token that opened it. A token outlives the one that created it, because that is how tokens are
renewed. Each action that takes access away therefore returns, and records, the valid tokens that were created with it.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import math
import re
import secrets
import time
from collections.abc import Callable, Sequence
from typing import cast

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session

from fl.config import check_range, names, unknown
from fl.errors import ConfigError, InputError, RefusedError
from server.settings.access import Role, check_role
from server.store import Store, audit, token_origins
from server.store.audit import Actor
from server.store.tables import AccessToken, User, WebSession
from server.views.model.models import NewToken, TokenRow, token_rows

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
    token_sha256: str | None = None
    """The access token that authenticated the user, directly or by opening the session."""
    expires_s: float = math.inf
    """When that token or the session expires."""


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

    def set_role(
        self, actor: Actor, name: str, role: str, projects: Sequence[str] | None = None
    ) -> tuple[TokenRow, ...]:
        """Change a user's role and projects, effective from their next request.

        Returns:
            If an admin is demoted, the valid tokens that they created for other users.

        Raises:
            ConfigError: If there is no such user, or it is the last admin.
        """
        check_role(role)
        with self.store.write() as session:
            user = find_user(session, name)
            before = {"role": user.role, "projects": json.loads(user.projects)}
            created: tuple[TokenRow, ...] = ()
            if user.role == "admin" and role != "admin":
                _check_not_last_admin(session, user)
                created = self._created_by(session, user)
            user.role = role
            if projects is not None:
                user.projects = json.dumps(check_projects(projects))
            after = {"role": role, "projects": json.loads(user.projects)}
            if after != before:
                audit.append(session, actor, "user.role", name, before=before, after=after | _still_valid(created))
        return created

    def set_permission(self, actor: Actor, name: str, permission: str, *, is_granted: bool) -> None:
        """Grant or revoke a permission that no role includes, effective from the user's next request.

        Raises:
            ConfigError: If there is no such user or permission.
        """
        if permission != SUBMIT_CODE:
            raise unknown("permission", permission[:80], [SUBMIT_CODE])
        with self.store.write() as session:
            user = find_user(session, name)
            before = user.may_submit_code
            if is_granted == before:
                return
            user.may_submit_code = is_granted
            action = "user.grant" if is_granted else "user.revoke"
            audit.append(session, actor, action, name, before={permission: before}, after={permission: is_granted})

    def disable_user(self, actor: Actor, name: str) -> tuple[TokenRow, ...]:
        """Disable a user and revoke their tokens and sessions. The name stays in the audit log and stays reserved.

        Returns:
            The valid tokens that they created for other users.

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
            created = self._created_by(session, user)
            audit.append(session, actor, "user.disable", name, after=_still_valid(created) or None)
        return created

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

    def _created_by(self, session: Session, user: User) -> tuple[TokenRow, ...]:
        return token_rows(session, token_origins.created_by(session, user, self.now()), self.now())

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
            RefusedError: If the requester's own token has ended meanwhile.
        """
        check_range("days", days, above=0, at_most=MAX_TOKEN_DAYS)
        secret, now_s = prefix + secrets.token_urlsafe(32), self.now()
        expires_s = now_s + days * DAY_S
        with self.store.write() as session:
            row = find_user(session, user)
            if row.disabled_s is not None:
                raise ConfigError(f"{user} is disabled", hint=f"fl server user enable {user}")
            if self._has_ended(session, actor.token_sha256):  # its revocation could not have listed the new token
                raise RefusedError("the access token that you signed in with has ended", hint="sign in again")
            token = AccessToken(
                sha256=digest(secret),
                user=row.number,
                name=name[:64],
                created_s=now_s,
                expires_s=expires_s,
                parent=actor.token_sha256,
                created_by=None if actor.via == "cli" else actor.who,
            )
            session.add(token)
            facts = {"id": token.sha256[:12], "name": token.name, "expires_s": round(expires_s)}
            if token.parent is not None:
                facts["parent"] = token.parent[:12]
            audit.append(session, actor, "token.add", user, after=facts)
        return NewToken(secret, user, name[:64], expires_s)

    def revoke_token(self, actor: Actor, user: str, id: str, *, with_created: bool = False) -> tuple[TokenRow, ...]:
        """Revoke an access token, and end the sessions that it opened.

        Args:
            actor: The requester.
            user: The token's owner.
            id: The first 12 characters of its hash, as lists show them.
            with_created: Also revoke the returned tokens. The token itself may then be revoked already.

        Returns:
            The tokens that it or its sessions created, also through other tokens, and that were valid.

        Raises:
            ConfigError: If the user has no such active token.
        """
        with self.store.write() as session:
            row = find_user(session, user)
            tokens = session.scalars(select(AccessToken).where(AccessToken.user == row.number)).all()
            found = [token for token in tokens if len(id) >= 8 and token.sha256.startswith(id)]
            if len(found) != 1 or (found[0].revoked_s is not None and not with_created):
                raise ConfigError(f"{user} has no active token {id[:12]}", hint="fl server user list")
            return self._revoke(session, actor, found[0], with_created=with_created)

    def log_out(self, secret: str, address: str) -> tuple[TokenRow, ...] | None:
        """Revoke a token for its holder, also while a restore has suspended its user.

        Returns:
            The user's own tokens among those of ``revoke_token``; ``None`` if the token is not valid.
        """
        with self.store.read() as session:  # an unknown token does not take the write lock
            if self._has_ended(session, digest(secret)):
                return None
        with self.store.write() as session:
            token = session.get_one(AccessToken, digest(secret))
            name = session.get_one(User, token.user).name
            created = self._revoke(session, Actor(who=name, via="api", address=address), token)
        return tuple(other for other in created if other.user == name)

    def _revoke(
        self, session: Session, actor: Actor, token: AccessToken, *, with_created: bool = False
    ) -> tuple[TokenRow, ...]:
        now_s = self.now()
        created = token_origins.created_with(session, token, now_s)
        after = {} if with_created else _still_valid(token_rows(session, created, now_s))
        for ended in [token, *created] if with_created else [token]:
            if ended.revoked_s is not None:
                continue
            ended.revoked_s = now_s
            session.execute(delete(WebSession).where(WebSession.token == ended.sha256))
            owner = session.get_one(User, ended.user).name
            before = {"id": ended.sha256[:12], "name": ended.name}
            audit.append(session, actor, "token.revoke", owner, before=before, after=after or None)
        return token_rows(session, created, now_s)

    def _has_ended(self, session: Session, token_sha256: str | None) -> bool:
        """Return whether a token is unknown, revoked or expired. Single sign-on has no token, and so none that ends."""
        if token_sha256 is None:
            return False
        token = session.get(AccessToken, token_sha256)
        return token is None or not token.is_valid(self.now())

    def find_token(self, secret: str) -> Person | None:
        """Return a token's owner; ``None`` if the token is unknown, revoked or expired, or the user is disabled."""
        with self.store.read() as session:
            token = session.get(AccessToken, digest(secret))
            if token is None or not token.is_valid(self.now()):
                return None
            user = session.get_one(User, token.user)
            used_s = token.used_s or 0.0
        if user.disabled_s is not None:
            return None
        if self.now() - used_s > 60:  # at most one write per minute
            with self.store.write() as session:
                session.get_one(AccessToken, token.sha256).used_s = self.now()
        return dataclasses.replace(person(user), token_sha256=token.sha256, expires_s=token.expires_s)

    # ---- sessions ----

    def open_session(self, actor: Actor, user: Person, *, hours: float) -> NewSession:
        """Create a browser session. It expires after ``hours`` regardless of activity, or before with its token."""
        secret, csrf, now_s = secrets.token_urlsafe(32), secrets.token_urlsafe(32), self.now()
        expires_s = min(now_s + hours * 3600, user.expires_s)
        with self.store.write() as session:
            session.execute(delete(WebSession).where(WebSession.expires_s < now_s))
            row = WebSession(
                sha256=digest(secret),
                user=user.number,
                csrf=csrf,
                created_s=now_s,
                expires_s=expires_s,
                token=user.token_sha256,
            )
            session.add(row)
            audit.append(session, actor, "session.open", user.name)
        return NewSession(secret, csrf, expires_s)

    def find_session(self, secret: str) -> tuple[Person, str] | None:
        """Return the user and CSRF token of a session cookie; ``None`` if the session is unknown or has ended."""
        with self.store.read() as session:
            found = session.get(WebSession, digest(secret))
            if found is None or found.expires_s < self.now() or self._has_ended(session, found.token):
                return None
            user = session.get_one(User, found.user)
        if user.disabled_s is not None:
            return None
        return dataclasses.replace(person(user), token_sha256=found.token, expires_s=found.expires_s), found.csrf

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
                created = self._created_by(session, user) if user.role == "admin" else ()
                user.role, user.projects = role, json.dumps(project_names)
                after = {"role": role, "projects": project_names, **_still_valid(created)}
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


def _still_valid(created: Sequence[TokenRow]) -> dict[str, list[str]]:
    """Return the audit log's field for the tokens that outlive a change."""
    return {"still_valid": [f"{token.user} {token.id}" for token in created]} if created else {}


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
