"""The tables of model serving: releases with their rollout state, and what each site reports that it serves."""

from __future__ import annotations

import json

from sqlalchemy import BigInteger, ForeignKey, Index, String, Text, UniqueConstraint
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Rollout(Base):
    """A signed release of an alias, and the state of its rollout (``server.store.releases``)."""

    __tablename__ = "releases"
    id: Mapped[int] = mapped_column(primary_key=True)
    project: Mapped[str] = mapped_column(String(63))
    alias: Mapped[str] = mapped_column(String(63))
    number: Mapped[int]
    """The version, as in the signed document."""
    model: Mapped[int] = mapped_column(ForeignKey("models.number"))
    digest: Mapped[str] = mapped_column(String(64))
    """SHA-256 of the ONNX file."""
    document: Mapped[str] = mapped_column(Text)
    key: Mapped[str] = mapped_column(String(64))
    signature: Mapped[str] = mapped_column(String(128))
    sites: Mapped[str] = mapped_column(Text, default="[]")
    """The IDs of the only sites that may receive it, as JSON; empty for all."""
    canary_labels: Mapped[str] = mapped_column(Text, default="{}")
    canaries: Mapped[str] = mapped_column(Text, default="[]")
    """The IDs of the sites that ``canary_labels`` selected at the start, as JSON."""
    soak_s: Mapped[float] = mapped_column(default=0.0)
    soak_ends_s: Mapped[float | None]
    """Set when the canaries have activated the release."""
    state: Mapped[str] = mapped_column(String(16))
    reason: Mapped[str] = mapped_column(Text, default="")
    by: Mapped[str] = mapped_column(String(64))
    created_s: Mapped[float]
    changed_s: Mapped[float]
    """When the state last changed."""

    __table_args__ = (UniqueConstraint("project", "alias", "number"),)

    @property
    def site_ids(self) -> tuple[str, ...]:
        """``sites``, parsed."""
        return tuple(json.loads(self.sites))

    @property
    def canary_ids(self) -> tuple[str, ...]:
        """``canaries``, parsed."""
        return tuple(json.loads(self.canaries))


class Served(Base):
    """A site's latest ``fl.link.serving_report.ServedModel`` for one alias. The row shows that its owner opted in."""

    __tablename__ = "served"
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), primary_key=True)
    project: Mapped[str] = mapped_column(String(63), primary_key=True)
    alias: Mapped[str] = mapped_column(String(63), primary_key=True)
    active: Mapped[int]
    previous: Mapped[int]
    latest: Mapped[int]
    state: Mapped[str] = mapped_column(String(16))
    reason: Mapped[str] = mapped_column(Text)
    since_s: Mapped[float]
    has_traffic: Mapped[bool]
    requests: Mapped[int | None] = mapped_column(BigInteger)
    errors: Mapped[int | None] = mapped_column(BigInteger)
    p95_ms: Mapped[float | None]
    drift: Mapped[str | None] = mapped_column(Text)
    """The inputs that have drifted, as JSON."""
    drift_since_s: Mapped[float | None]

    __table_args__ = (Index("ix_served_project", "project", "alias"),)


class ReleaseFloor(Base):
    """A single row, written by a restore: new releases get a higher number than this."""

    __tablename__ = "release_floor"
    number: Mapped[int] = mapped_column(primary_key=True)
    value: Mapped[int]
