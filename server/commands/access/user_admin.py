"""Backends for ``fl server user``: the control plane's API if it is running, otherwise direct access to the store."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Protocol

from server.actions.users import UserActions
from server.commands.connect import optional_client
from server.commands.local_actions import operator
from server.home import choose
from server.store.audit import Actor
from server.views.model.models import NewToken, TokenRow, UserRow, users


class UserAdmin(Protocol):
    """User administration; see ``server.actions.users.UserActions``."""

    def users(self) -> Sequence[UserRow]:
        """Return all users."""

    def add_user(self, name: str, role: str, projects: Sequence[str]) -> None:
        """Create a user."""

    def set_role(self, name: str, role: str, projects: Sequence[str] | None) -> Sequence[TokenRow]:
        """Change a user's role and, optionally, projects."""

    def set_permission(self, name: str, permission: str, *, is_granted: bool) -> None:
        """Grant or revoke a permission."""

    def change_user(self, name: str, what: str) -> Sequence[TokenRow]:
        """``disable`` or ``enable`` a user."""

    def add_token(self, user: str, name: str, days: float) -> NewToken:
        """Create an access token."""

    def revoke_token(self, user: str, id: str, *, with_created: bool = False) -> Sequence[TokenRow]:
        """Revoke an access token."""


class StoreUserAdmin:
    """Administers users directly in the store, without a control plane."""

    def __init__(self, actions: UserActions) -> None:
        self._actions, self._actor = actions, Actor(who=operator(), via="cli")

    def users(self) -> Sequence[UserRow]:
        """Return all users."""
        with self._actions.store.read() as session:
            return users(session)

    def add_user(self, name: str, role: str, projects: Sequence[str]) -> None:
        """Create a user."""
        self._actions.add_user(self._actor, name, role, projects)

    def set_role(self, name: str, role: str, projects: Sequence[str] | None) -> Sequence[TokenRow]:
        """Change a user's role and, optionally, projects."""
        return self._actions.set_role(self._actor, name, role, projects)

    def set_permission(self, name: str, permission: str, *, is_granted: bool) -> None:
        """Grant or revoke a permission."""
        self._actions.set_permission(self._actor, name, permission, is_granted=is_granted)

    def change_user(self, name: str, what: str) -> Sequence[TokenRow]:
        """``disable`` or ``enable`` a user."""
        if what == "disable":
            return self._actions.disable_user(self._actor, name)
        self._actions.enable_user(self._actor, name)
        return ()

    def add_token(self, user: str, name: str, days: float) -> NewToken:
        """Create an access token."""
        return self._actions.add_token(self._actor, user, name, days=days)

    def revoke_token(self, user: str, id: str, *, with_created: bool = False) -> Sequence[TokenRow]:
        """Revoke an access token."""
        return self._actions.revoke_token(self._actor, user, id, with_created=with_created)


@contextlib.contextmanager
def user_admin(
    home: Path | None, server: str | None, token_file: Path | None, ca: Path | None, *, proxy: str | None = None
) -> Iterator[UserAdmin]:
    """Yield the API client if a control plane is running, else the store, so that the first user can be created.

    Raises:
        ConfigError: If neither is available.
    """
    with optional_client(home, server, token_file, ca, proxy=proxy) as client:
        if client is not None:
            yield client
            return
    store = choose(home).open_store()
    try:
        yield StoreUserAdmin(UserActions(store))
    finally:
        store.close()
