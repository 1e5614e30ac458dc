"""Repeats an erasure in a backup that predates it, before the restored state directory gets its name.

The backup may show a moment at which the erasure would have been refused: the run may be unfinished or protected, other
runs may depend on it, and the model may not be registered yet. All of that was settled before the real erasure.
"""

from __future__ import annotations

from sqlalchemy import select, update
from sqlalchemy.orm import Session

from server.backup.erasures import Contents, KnownErasure
from server.home import Home
from server.retention import model_erasure
from server.retention.deletion import Deleter
from server.retention.purge import purge
from server.scheduler.models import next_number
from server.scheduler.states import DELETED, FINISHED
from server.store import Store, audit, erased_mark
from server.store.audit import Actor
from server.store.tables import DeletedModel, Model, Run, Use


def repeat(store: Store, home: Home, known: KnownErasure, actor: Actor, now_s: float) -> int | None:
    """Erase a model again, and return its number; ``None`` if the state directory does not hold it."""
    with store.write() as session:
        if not Contents.of(session).holds(known):
            return None
        run = session.scalars(select(Run).where(Run.name == known.run)).one()
        number = _registered(session, home, run, known)
        for stopped in (run, *model_erasure.dependants(session, home, number)):
            _stop(session, stopped, actor, f"model {number} was erased after the backup", now_s)
    deleter = Deleter(store, home, keep_tag="", is_repeating=True)
    mark = erased_mark.Erased(at_s=known.at_s, by=known.by, reason=known.reason)
    model_erasure.erase(store, home, deleter, number, actor, known.reason, now_s, mark=mark)
    purge(store, home, known.run, now_s)
    return number


def _registered(session: Session, home: Home, run: Run, known: KnownErasure) -> int:
    """Return the model's number. A model that is missing gets a row, which carries the mark into later backups."""
    is_same = (Model.run == run.number) & (Model.round == known.round) & (Model.digest == known.digest)
    if number := session.scalar(select(Model.number).where(is_same).order_by(Model.number).limit(1)):
        return number
    is_taken = session.get(Model, known.model) or session.get(DeletedModel, known.model)
    model = Model(
        number=next_number(session, home.models) if is_taken else known.model,
        run=run.number,
        round=known.round,
        digest=known.digest,
        size_bytes=known.size_bytes,
        parameters=known.parameters,
        schema_digest=known.schema_digest,
        app_digest=run.app_digest,
        created_s=known.created_s,
    )
    session.add(model)
    session.flush()
    return model.number


def _stop(session: Session, run: Run, actor: Actor, reason: str, now_s: float) -> None:
    if run.state in (*FINISHED, DELETED):
        return
    audit.append(session, actor, "run.stop", run.name, before={"state": run.state}, after={"state": "stopped"})
    session.execute(update(Use).where(Use.run == run.number, Use.to_s.is_(None)).values(to_s=Use.from_s))
    run.state = "stopped"
    run.reason = reason
    run.flower_run = None
    run.changed_s = run.finished_s = now_s
