"""The tables of users and their credentials: access tokens and dashboard sessions."""

from __future__ import annotations

from sqlalchemy import ForeignKey, String, Text, false
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class User(Base):
    """A user of the API and the dashboard."""

    __tablename__ = "users"
    number: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(64), unique=True)
    role: Mapped[str] = mapped_column(String(16))
    """``viewer``, ``operator`` or ``admin``."""
    projects: Mapped[str] = mapped_column(Text, default='["*"]')
    """JSON list of the projects whose runs this user can view and, as an operator, change; ``*`` means all."""
    subject: Mapped[str | None] = mapped_column(String(255), unique=True)
    """Issuer and subject at the identity provider, for single sign-on users."""
    created_s: Mapped[float]
    disabled_s: Mapped[float | None]
    may_submit_code: Mapped[bool] = mapped_column(default=False, server_default=false())
    """Whether the user may upload a custom task with a run. No role includes this permission."""


class AccessToken(Base):
    """A bearer token for the API or for signing in to the dashboard. Only its hash is stored."""

    __tablename__ = "access_tokens"
    sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    user: Mapped[int] = mapped_column(ForeignKey("users.number"), index=True)
    name: Mapped[str] = mapped_column(String(64))
    created_s: Mapped[float]
    expires_s: Mapped[float]
    used_s: Mapped[float | None]
    revoked_s: Mapped[float | None]
    parent: Mapped[str | None] = mapped_column(String(64))
    """Hash of the token that created this one, directly or in a session. That token may have been deleted since."""
    created_by: Mapped[str | None] = mapped_column(String(64))
    """The user who created it, and therefore saw its secret; ``None`` for the local operator."""

    def is_valid(self, now_s: float) -> bool:
        """Return whether the token is neither revoked nor expired."""
        return self.revoked_s is None and self.expires_s >= now_s


class WebSession(Base):
    """A signed-in browser session. Only the hash of its cookie is stored."""

    __tablename__ = "web_sessions"
    sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    user: Mapped[int] = mapped_column(ForeignKey("users.number"), index=True)
    csrf: Mapped[str] = mapped_column(String(64))
    created_s: Mapped[float]
    expires_s: Mapped[float]
    token: Mapped[str | None] = mapped_column(String(64))
    """Hash of the token that opened it, and with which it ends; ``None`` after single sign-on."""


class SignInLink(Base):
    """A link that opens one session, and is then deleted. Only the hash of its code is stored."""

    __tablename__ = "sign_in_links"
    sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    user: Mapped[int] = mapped_column(ForeignKey("users.number"))
    expires_s: Mapped[float]
