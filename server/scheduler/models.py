"""Record a completed run's results, for the run controller: its model in the model registry, or its vote's audit."""

from __future__ import annotations

import hashlib
import json
import logging
import shutil
from pathlib import Path

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.aggregation import ancestry
from fl.aggregation.data_checks import Lineage
from fl.errors import FLError
from fl.journal.app_run import AppRun
from fl.journal.best_round import best_round, described_round
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.journal.events import ModelCompleted, RoundCommitted
from fl.workflows import imported_model
from server import journals
from server.home import Home
from server.scheduler import model_cards
from server.scheduler.ingest import Ingest, JournalSummary
from server.store import audit
from server.store.tables import DeletedModel, Model, RoundReply, Run

log = logging.getLogger(__name__)


def register(session: Session, run: Run, journal: Path, seen: JournalSummary, *, now_s: float) -> Model | None:
    """Register a run's final model, and with ``journal.keep_best`` that of its best round. This is idempotent.

    Args:
        session: A write transaction.
        run: The run.
        journal: The journal's directory.
        seen: Summary of the journal.
        now_s: Unix time in seconds.

    Returns:
        The row of the run's result, which has the highest number; ``None`` if there is none, or its file is missing.
    """
    model = _register_models(session, run, journal, seen, now_s)
    model_cards.record(session, run, journal, seen.committed)
    return model


def register_imported(session: Session, run: Run, journal: Path) -> Model:
    """Ingest the journal of ``fl.workflows.imported_model``, and register its model, in the run's own transaction."""
    session.flush()
    ingest = Ingest(run.number, journal, 0, is_secure=False)
    ingest.write(session, ingest.more())
    model = register(session, run, journal, ingest.seen, now_s=run.submitted_s)
    assert model is not None
    return model


def detach(model: Model, journal: Path) -> None:
    """Give the model of a run that may be resumed its own file in the registry, because a resume may replace it."""
    source, folder = model_path(journal, model.round), Home(journal.parent.parent).models
    target, part = folder / f"{model.number}.safetensors", folder / f".{model.number}.part"
    if target.exists():
        return
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        Lineage.of(source).save(target)
        ancestry.keep(ancestry.of_model(source), target)
        try:
            target.hardlink_to(source)
        except OSError:  # another file system, or one without hard links
            shutil.copyfile(source, part)
            part.replace(target)
    except (OSError, FLError) as err:
        part.unlink(missing_ok=True)
        log.warning("model %d stays only in its run's journal: %s", model.number, err)


def _register_models(session: Session, run: Run, journal: Path, seen: JournalSummary, now_s: float) -> Model | None:
    if seen.final_model and (not run.run_kind.has_rounds or seen.final_model.origin == imported_model.ORIGIN):
        return _register_round(session, run, journal, seen, seen.final_model, now_s)
    if seen.committed is None:
        return None
    if run.is_app:
        if seen.final_model is None:
            return None
        _record_lineage(session, run, journal)
        return _register_round(session, run, journal, seen, seen.final_model, now_s)
    config = run.run_file
    result = seen.committed
    if config.get("journal", {}).get("keep_best"):
        state = load_state(journal)
        best = best_round(state, config["evaluation"].get("best_by"), directions=config["evaluation"].get("directions"))
        if best and (committed := state.round(best.round).committed):
            other = committed
            if best.round == described_round(state, config):
                result, other = other, result
            _register_round(session, run, journal, seen, other, now_s)
    return _register_round(session, run, journal, seen, result, now_s)


def _record_lineage(session: Session, run: Run, journal: Path) -> None:
    """Store what a Flower app's model came from, so that it outlasts the journal. A run file states this itself."""
    app = AppRun.load(journal)
    replied = select(RoundReply.site).where(
        RoundReply.run == run.number, RoundReply.phase.in_(("train", "secagg")), RoundReply.outcome == "landed"
    )
    sites = sorted(session.scalars(replied.distinct()))
    epsilon = ancestry.epsilon_of_app(load_state(journal))
    run.update_app_summary(lineage={"run_config": app.run_config if app else {}, "sites": sites, "epsilon": epsilon})


def _register_round(
    session: Session,
    run: Run,
    journal: Path,
    seen: JournalSummary,
    committed: RoundCommitted | ModelCompleted,
    now_s: float,
) -> Model | None:
    number, path = committed.round, model_path(journal, committed.round)
    same = select(Model).where(Model.run == run.number, Model.round == number)
    if run.is_app:  # a failed run that is resumed may repeat its last round with another result
        same = same.where(Model.digest == committed.model_digest[:64])
    found = session.scalar(same)
    if found is not None or not path.is_file():
        return found
    task = run.run_file.get("task", {"app": run.app_digest})
    parameters = seen.initialised.parameters if seen.initialised else 0
    row = Model(
        number=next_number(session, Home(journal.parent.parent).models),
        run=run.number,
        round=number,
        digest=seen.completed_models.get(number, committed.model_digest)[:64],
        size_bytes=path.stat().st_size,
        parameters=seen.final_model.num_parameters if seen.final_model else parameters,
        schema_digest=hashlib.sha256(json.dumps(task, sort_keys=True).encode()).hexdigest(),
        app_digest=run.app_digest,
        created_s=now_s,
    )
    session.add(row)
    session.flush()
    return row


def next_number(session: Session, models: Path) -> int:
    """Return a number that no model has had, which the database alone does not guarantee.

    A deleted model keeps its number. So does a file in ``models`` that was copied in after a restore.
    """
    number = 1 + max(session.scalar(select(func.max(table.number))) or 0 for table in (Model, DeletedModel))
    while (models / f"{number}.safetensors").exists():
        number += 1
    if session.get_bind().dialect.name == "postgresql":
        session.execute(select(func.setval(func.pg_get_serial_sequence(Model.__tablename__, "number"), number)))
    return number


def audit_vote(session: Session, run: Run, journal: Path) -> None:
    """If the run was a vote, audit the model's digest, the voters, the approvals and the receipt's digest."""
    if run.run_file.get("measure", {}).get("question") != "vote":
        return
    try:
        found = journals.read_query_result(journal)
        details: dict[str, object] = {
            key: found[key] for key in ("model", "yes", "sites", "votes", "receipt", "warnings") if key in found
        }
    except (FLError, OSError) as err:
        details = {"unreadable": str(err)}
    audit.append(session, audit.Actor(who=run.submitted_by, via="controller"), "model.vote", run.name, after=details)
