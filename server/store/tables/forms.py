"""The tables of the dashboard's forms. They are in the store, to outlast a restart and reach all replicas.

Each row is encrypted under a secret that only the user's browser holds (``fl.web.sealing``).
"""

from __future__ import annotations

from sqlalchemy import String, Text
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class FormAnswer(Base):
    """The answer to a request with an idempotency key. It may contain a new token."""

    __tablename__ = "kept_answers"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    """Derived from the user, the key and the request."""
    sealed: Mapped[str] = mapped_column(Text)
    expires_s: Mapped[float] = mapped_column(index=True)


class FormDraft(Base):
    """The input of a form that was sent after its session had ended."""

    __tablename__ = "form_drafts"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    """Derived from the secret in the browser's cookie."""
    sealed: Mapped[str] = mapped_column(Text)
    expires_s: Mapped[float]
