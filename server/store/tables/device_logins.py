"""The table of pending ``flwr login`` requests. It is in the store so that all API replicas share it."""

from __future__ import annotations

from sqlalchemy import ForeignKey, String
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class DeviceLogin(Base):
    """A login request from a command line. It is deleted when its token is issued, or after it expires."""

    __tablename__ = "device_logins"
    sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    """Hash of the device code, the secret with which the command line polls."""
    user_code: Mapped[str] = mapped_column(String(16), unique=True)
    """The code in the URL that the user opens."""
    address: Mapped[str] = mapped_column(String(64))
    """The client address of the request."""
    created_s: Mapped[float]
    expires_s: Mapped[float]
    state: Mapped[str] = mapped_column(String(16))
    """``pending``, ``approved`` or ``denied``."""
    user: Mapped[int | None] = mapped_column(ForeignKey("users.number"))
    """The user who approved or denied it."""
    token: Mapped[str | None] = mapped_column(String(64))
    """Hash of the token that opened that user's session; ``None`` after single sign-on."""
