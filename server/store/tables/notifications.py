"""The tables of outgoing notifications: recipients, and the notifications with their delivery status."""

from __future__ import annotations

from sqlalchemy import ForeignKey, String, Text
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Recipient(Base):
    """A ``[[notify]]`` table of ``server.toml``, with its position in the audit log."""

    __tablename__ = "recipients"
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    audit: Mapped[int]
    """The last audit log row from which this recipient's notifications were generated."""


class Notification(Base):
    """One notification for one recipient."""

    __tablename__ = "notifications"
    number: Mapped[int] = mapped_column(primary_key=True)
    id: Mapped[str] = mapped_column(String(32), unique=True)
    """Globally unique and the same for each retry, so that a receiver can discard duplicates."""
    recipient: Mapped[str] = mapped_column(ForeignKey("recipients.name"), index=True)
    kind: Mapped[str] = mapped_column(String(32))
    """``server.settings.notify.Kind``."""
    subject: Mapped[str] = mapped_column(String(128))
    """The run or the site."""
    at_s: Mapped[float]
    """When the condition began. All times are Unix times in seconds."""
    summary: Mapped[str] = mapped_column(Text)
    action: Mapped[str] = mapped_column(Text)
    """The suggested command."""
    tries: Mapped[int] = mapped_column(default=0)
    next_s: Mapped[float]
    """Earliest time of the next delivery attempt."""
    told_s: Mapped[float | None]
    answer: Mapped[str] = mapped_column(Text, default="")
    """The response to the last delivery attempt."""
