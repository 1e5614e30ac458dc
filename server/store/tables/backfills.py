"""The table of the work that a migration has left for the control plane; see ``server.store.migrations.backfills``."""

from __future__ import annotations

from sqlalchemy import String
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Backfill(Base):
    """A step that is still due. Its row is deleted when it is done."""

    __tablename__ = "backfills"
    step: Mapped[str] = mapped_column(String(16), primary_key=True)
    run: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    """The run's number; 0 for a step that concerns the whole state directory."""
    awaits_journal: Mapped[bool]
    """Whether the step has done all that it can without the run's journal."""
