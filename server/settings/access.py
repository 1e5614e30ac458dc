"""The ``[access]`` and ``[oidc]`` tables of ``server.toml``: authentication and rate limits of the control plane."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

from fl.config import unknown
from fl.config.bounds import Positive, PositiveInt, Range, check_bounds
from fl.errors import ConfigError
from fl.system.files import read_secret

Role = Literal["viewer", "operator", "admin"]
ROLES: tuple[Role, ...] = get_args(Role)
"""In order of increasing permissions: view; start and stop runs; manage sites, users and everything else."""


def check_role(role: str) -> None:
    """Check that a role exists.

    Raises:
        ConfigError: If it does not. The hint lists the roles.
    """
    if role not in ROLES:
        raise unknown("role", role[:40], ROLES)


SCOPES = ("openid", "profile", "email", "groups")
"""Default scopes. Keycloak, Entra ID and Google reject ``groups``, whereas Dex, Okta and Authelia need it."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OidcConfig:
    """The ``[oidc]`` table: single sign-on through OpenID Connect (authorisation code flow with PKCE)."""

    issuer: str
    """Issuer URL, exactly as in the provider's tokens; ``/.well-known/openid-configuration`` is appended to it."""

    client_id: str
    """Client ID of the control plane at the identity provider."""

    secret_file: Path | None = None
    """File (mode 0600) with the client secret. Default: ``FEDFLEET_OIDC_SECRET``; without either, a public client."""

    scopes: tuple[str, ...] = SCOPES
    """Scopes to request. With the default value, ``groups`` is omitted if the provider does not list it or rejects
    it."""

    name_claim: str = "preferred_username"
    """Claim that holds the user name. If it is missing, ``email`` and then ``sub`` are used."""

    groups_claim: str = "groups"
    """Claim that holds the user's groups."""

    roles: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Maps groups or verified e-mail addresses to roles: ``{ fl-admins = "admin", "ada@example.org" = "admin" }``. A
    user gets the highest matching role."""

    projects: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Maps the same keys as ``roles`` to projects: ``{ radiology = ["xray", "mri"] }``. A user gets all matches."""

    default_role: str = ""
    """Role of users who match no entry in ``roles``. If empty, they cannot sign in."""

    ca_file: Path | None = None
    """PEM file of the CAs that verify the provider's TLS certificate. Default: the system's trust store."""

    title: str = "single sign-on"
    """Name of the provider on the sign-in button: "Sign in with …"."""

    def __post_init__(self) -> None:
        if not self.issuer.startswith(("https://", "http://127.0.0.1", "http://localhost")):
            raise ConfigError(f"oidc.issuer is {self.issuer!r}, must begin with https://")
        for role in (*self.roles.values(), *filter(None, [self.default_role])):
            check_role(role)
        for group, projects in self.projects.items():
            if not isinstance(projects, (list, tuple)) or not all(isinstance(name, str) for name in projects):
                raise ConfigError(f"oidc.projects.{group} is {projects!r}, must be a list of projects")

    def secret(self) -> str:
        """Return the client secret; empty for a public client.

        Raises:
            ConfigError: If the file cannot be read, or is readable by other users.
        """
        if self.secret_file is None:
            return os.environ.get("FEDFLEET_OIDC_SECRET", "")
        return read_secret(self.secret_file)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AccessConfig:
    """The ``[access]`` table: anonymous access, session lifetime and rate limits of the API and dashboard."""

    anonymous_view: bool = False
    """Allow read-only access without signing in. Changes always require authentication."""

    session_hours: Annotated[float, Range(above=0, at_most=24 * 30)] = 12.0
    """Lifetime of a dashboard session, in hours."""

    sign_ins_per_minute: Positive = 10.0
    """Maximum sign-in attempts and invalid tokens per minute from one IP address."""

    writes_per_minute: Positive = 120.0
    """Maximum write requests per minute from one user."""

    viewers: PositiveInt = 1000
    """Maximum number of concurrent live views (server-sent event streams)."""

    metrics: Literal["token", "loopback", "anonymous"] = "token"
    """Who may read ``/metrics``. ``token``: holders of a user's token or of the one in ``metrics_token_file``.
    ``loopback``: also any client on this machine. ``anonymous``: everyone."""

    metrics_token_file: Path | None = None
    """File (mode 0600) with a token that grants access to ``/metrics`` only."""

    def __post_init__(self) -> None:
        check_bounds(self, "access.")
