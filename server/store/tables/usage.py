"""The table of summed resource usage; see ``server.store.usage_totals``."""

from __future__ import annotations

from sqlalchemy import BigInteger, ForeignKey, String
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class UsageSum(Base):
    """The sums over one site's replies in one run. ``server.views.usage.Amount`` describes the columns."""

    __tablename__ = "usage_sums"
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), primary_key=True)
    site: Mapped[str] = mapped_column(String(63), primary_key=True, index=True)
    energy_j: Mapped[float | None]
    measured: Mapped[int]
    trainings: Mapped[int]
    gpu_s: Mapped[float | None]
    cpu_s: Mapped[float | None]
    wall_s: Mapped[float | None]
    up_bytes: Mapped[int] = mapped_column(BigInteger)
