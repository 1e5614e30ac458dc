"""The table of the centre's lifetime totals; see ``server.store.totals``."""

from __future__ import annotations

from sqlalchemy import String
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Total(Base):
    """One series of a counter. There is no row while it is 0."""

    __tablename__ = "totals"
    name: Mapped[str] = mapped_column(String(32), primary_key=True)
    label: Mapped[str] = mapped_column(String(64), primary_key=True)
    """The values of the series' labels, separated by spaces."""
    value: Mapped[float]
