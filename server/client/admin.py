"""The administration methods of ``Client``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any, Unpack

from server import views
from server.client.connection import Connection, segment
from server.client.parameters import AuditQuery, RetentionQuery


@dataclasses.dataclass(frozen=True, slots=True)
class Verified:
    """The result of verifying the audit log."""

    holds: bool
    rows: int
    chain: str
    problem: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class _Created:
    created: tuple[views.models.TokenRow, ...]


class AdminMethods(Connection):
    """Users, projects, the audit log and retention."""

    def users(self) -> tuple[views.models.UserRow, ...]:
        """Return all users."""
        return self._get(tuple[views.models.UserRow, ...], "/users")

    def add_user(self, name: str, role: str, projects: Sequence[str]) -> None:
        """Create a user."""
        self._change("POST", "/users", {"name": name, "role": role, "projects": list(projects)})

    def set_role(self, name: str, role: str, projects: Sequence[str] | None) -> tuple[views.models.TokenRow, ...]:
        """Change a user's role and, optionally, projects. Return the valid tokens that a demoted admin created."""
        body = {"role": role, **({"projects": list(projects)} if projects is not None else {})}
        return self._end_access("PUT", f"/users/{segment(name)}/role", json=body)

    def set_permission(self, name: str, permission: str, *, is_granted: bool) -> None:
        """Grant or revoke a user's permission, such as ``submit-code``."""
        self._change("PUT" if is_granted else "DELETE", f"/users/{segment(name)}/permissions/{segment(permission)}")

    def change_user(self, name: str, what: str) -> tuple[views.models.TokenRow, ...]:
        """``disable`` or ``enable`` a user. Return the valid tokens that a disabled user created for others."""
        return self._end_access("POST", f"/users/{segment(name)}/{what}")

    def add_token(self, user: str, name: str, days: float) -> views.models.NewToken:
        """Create an access token."""
        token = self._change("POST", f"/users/{segment(user)}/tokens", {"name": name, "days": days})
        return views.models.NewToken(token["token"], token["user"], token["name"], token["expires_s"])

    def revoke_token(self, user: str, id: str, *, with_created: bool = False) -> tuple[views.models.TokenRow, ...]:
        """Revoke an access token and its sessions. Return the tokens that they created, and optionally revoke those."""
        params = {"with_created": True} if with_created else {}
        return self._end_access("DELETE", f"/users/{segment(user)}/tokens/{segment(id)}", params=params)

    def _end_access(self, method: str, path: str, **options: Any) -> tuple[views.models.TokenRow, ...]:
        answer: _Created | None = self._request(_Created | None, method, path, **options)  # type: ignore[arg-type]
        return answer.created if answer else ()

    def projects(self) -> tuple[views.projects.ProjectRow, ...]:
        """Return the projects with their members, weights and grants."""
        return self._get(tuple[views.projects.ProjectRow, ...], "/projects")

    def add_project(self, name: str, description: str = "") -> None:
        """Create a project."""
        self._change("POST", "/projects", {"name": name, "description": description})

    def update_project(self, name: str, *, description: str | None = None, is_archived: bool | None = None) -> None:
        """Change a project's description, or archive or unarchive it."""
        self._change("PATCH", f"/projects/{segment(name)}", {"description": description, "is_archived": is_archived})

    def set_member(self, project: str, user: str, *, is_member: bool) -> None:
        """Add a user to a project, or remove them."""
        self._change("PUT" if is_member else "DELETE", f"/projects/{segment(project)}/members/{segment(user)}")

    def audit(self, *, limit: int | None = None, **wanted: Unpack[AuditQuery]) -> list[views.models.AuditRow]:
        """Return audit log entries, newest first."""
        return self._pages(views.models.AuditRow, "/audit", limit, **wanted)

    def verify_audit(self, expect: str | None = None) -> Verified:
        """Verify the audit log's hash chain."""
        return self._get(Verified, "/audit/verify", **({"expect": expect} if expect else {}))

    def export_audit(self, after: int = 0) -> Iterator[str]:
        """Yield the audit log rows numbered above ``after`` as JSON, in order."""
        with self._errors(), self._http.stream("GET", "/audit/export", params={"after": after}) as response:
            self._check(response)
            yield from response.iter_lines()

    def retention(self, **wanted: Unpack[RetentionQuery]) -> views.retention.RetentionPreview:
        """Return what the retention policy would delete now. Arguments such as ``keep_last`` override its keys."""
        given = {key: value for key, value in wanted.items() if value is not None}
        return self._get(views.retention.RetentionPreview, "/retention", **given)

    def delete_run(self, name: str, *, dry_run: bool = False) -> views.retention.Deletion:
        """Delete a finished run, or only check that it can be deleted. Its registered models remain."""
        return self._delete(f"/runs/{segment(name)}", dry_run=dry_run)

    def delete_model(self, number: int, *, dry_run: bool = False) -> views.retention.Deletion:
        """Delete a model, or only check that it can be: neither it nor a descendant ever had an alias or a release."""
        return self._delete(f"/models/{number}", dry_run=dry_run)

    def _delete(self, path: str, *, dry_run: bool) -> views.retention.Deletion:
        if dry_run:
            return self._get(views.retention.Deletion, f"{path}/deletion")
        return self._request(views.retention.Deletion, "DELETE", path)
