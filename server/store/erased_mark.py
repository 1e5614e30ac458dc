"""The mark of a model whose weights were erased: the key ``erased`` in its provenance."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, datetime

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import ConfigError, FLError
from server.store.tables import Model

_KEY = "erased"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Erased:
    """When, by whom and why a model's weights were erased."""

    at_s: float
    by: str
    reason: str

    def __str__(self) -> str:
        return f"erased on {datetime.fromtimestamp(self.at_s, UTC):%Y-%m-%d at %H:%M UTC} by {self.by}"


def read(provenance: str) -> Erased | None:
    """Return the mark in a model's provenance, if it has one."""
    facts = json.loads(provenance or "{}").get(_KEY)
    return Erased(at_s=facts["at_s"], by=facts["by"], reason=facts["reason"]) if facts else None


def files(model: Model) -> list[str]:
    """Return the copies that an erasure removes, relative to the state directory; none if the model is not erased."""
    return list(json.loads(model.provenance or "{}").get(_KEY, {}).get("files", ()))


def mark(model: Model, erased: Erased, paths: list[str]) -> None:
    """Record an erasure, with the paths for ``files``."""
    facts = dataclasses.asdict(erased) | {"files": paths}
    model.provenance = json.dumps(json.loads(model.provenance or "{}") | {_KEY: facts})


def models(session: Session) -> list[Model]:
    """Return all erased models."""
    query = select(Model).where(Model.provenance.contains(f'"{_KEY}": {{')).order_by(Model.number)
    return [model for model in session.scalars(query) if read(model.provenance)]


def refuse(number: int, erased: Erased | None, *, error: type[FLError] = ConfigError) -> None:
    """Raise if a model that is about to be used was erased."""
    if erased:
        hint = "use or promote another model of fl model list"
        raise error(f"the weights of model {number} were {erased}", hint=hint, code="model_erased")


def check(session: Session, number: int) -> None:
    """Like ``refuse``, for a model in the store."""
    refuse(number, read(session.get_one(Model, number).provenance))
