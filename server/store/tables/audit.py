"""The table of the audit log; see ``server.store.audit``."""

from __future__ import annotations

from sqlalchemy import String, Text
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Audit(Base):
    """One recorded change, linked to the previous row by a hash."""

    __tablename__ = "audit"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    """From 1, without gaps."""
    at_s: Mapped[float]
    who: Mapped[str] = mapped_column(String(64))
    via: Mapped[str] = mapped_column(String(16))
    """``cli``, ``api``, ``web``, ``controller`` or ``gateway``."""
    address: Mapped[str] = mapped_column(String(64), default="")
    """The client's address, for changes through the API and the dashboard."""
    action: Mapped[str] = mapped_column(String(64), index=True)
    """The action, such as ``run.stop`` or ``site.revoke``."""
    subject: Mapped[str] = mapped_column(String(128), index=True)
    """The changed object: a run name, site ID or user name."""
    before: Mapped[str] = mapped_column(Text, default="")
    after: Mapped[str] = mapped_column(Text, default="")
    """The changed fields as JSON, without secrets."""
    chain: Mapped[str] = mapped_column(String(64))
    """SHA-256 of this row and the previous row's chain value (``server.store.audit``)."""
