"""The tables of the model registry: models and their aliases."""

from __future__ import annotations

from sqlalchemy import BigInteger, ForeignKey, String, Text, false
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Model(Base):
    """A registered model: the final or best model of a run, or one that was given an alias."""

    __tablename__ = "models"
    number: Mapped[int] = mapped_column(primary_key=True)
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), index=True)
    round: Mapped[int]
    digest: Mapped[str] = mapped_column(String(64))
    path: Mapped[str] = mapped_column(Text, default="")
    """Unused: ``server.views.model.models.model_file`` derives the path, so that the state directory can be moved."""
    size_bytes: Mapped[int] = mapped_column(BigInteger)
    parameters: Mapped[int] = mapped_column(BigInteger)
    schema_digest: Mapped[str] = mapped_column(String(64))
    """SHA-256 of the task's options, which define the data schema."""
    app_digest: Mapped[str] = mapped_column(String(64), default="")
    created_s: Mapped[float]
    provenance: Mapped[str] = mapped_column(Text, default="", server_default="")
    """The training sites, example counts and classes, as JSON; see ``server.scheduler.model_cards``. An erased
    model also has the mark of ``server.store.erased_mark``."""
    parent_run: Mapped[int | None]
    """With ``parent_round``, the origin of the run's initial model, which need not be a registered model."""
    parent_round: Mapped[int | None]


class ModelResult(Base):
    """The result of an evaluation of a model, or of a vote on it. It stays when the query's run is deleted."""

    __tablename__ = "model_results"
    model: Mapped[int] = mapped_column(ForeignKey("models.number", ondelete="CASCADE"), primary_key=True)
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), primary_key=True, index=True)
    question: Mapped[str] = mapped_column(String(16))
    """``evaluation`` or ``vote``."""
    at_s: Mapped[float]
    result: Mapped[str] = mapped_column(Text)
    """The pooled metrics or the votes, as JSON."""


class DeletedModel(Base):
    """A model that was deleted from the registry. The row keeps its number from being reused."""

    __tablename__ = "deleted_models"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"))
    round: Mapped[int]
    deleted_s: Mapped[float]
    deleted_by: Mapped[str] = mapped_column(String(64))


class Alias(Base):
    """An assignment of an alias such as ``production`` to a model.

    An alias belongs to the project of its model. The latest row of each name in each project is current.
    """

    __tablename__ = "aliases"
    number: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(63), index=True)
    model: Mapped[int] = mapped_column(ForeignKey("models.number"))
    by: Mapped[str] = mapped_column(String(64))
    at_s: Mapped[float]
    is_global: Mapped[bool] = mapped_column(default=False, server_default=false())
    """Whether it continues an alias from before revision 0007. Such an alias has one history across all projects, and
    belongs to the project of its current model."""
