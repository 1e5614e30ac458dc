"""Copy the facts of model cards from a run's journal and replies into the store, so that they outlast the run.

A training run contributes the provenance of its models. An evaluation or a vote contributes its result to the cards
of the models that it was about. ``server.views.model.model_card`` reads both.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.aggregation import ancestry
from fl.arrays import ArrayFile
from fl.config import to_dict
from fl.errors import FLError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.journal.events import RoundCommitted
from fl.privacy.guarantee import Guarantee
from fl.workflows import standardisation
from server import journals
from server.store import model_parents
from server.store.model_files import origin_of
from server.store.tables import Metric, Model, ModelResult, RoundReply, Run

log = logging.getLogger(__name__)


def record(session: Session, run: Run, journal: Path, committed: RoundCommitted | None = None) -> None:
    """Store what a completed run contributes to model cards. This is idempotent, and skips files that are missing.

    Args:
        session: A write transaction.
        run: The run.
        journal: The journal's directory.
        committed: The run's last round, which has the only count of examples under secure aggregation.
    """
    for model in session.scalars(select(Model).where(Model.run == run.number, Model.provenance == "")).all():
        sites = _training_sites(session, model)
        total = committed.num_examples if committed else None
        classes = _agreed_classes(model_path(journal, model.round))
        facts = {"sites": sites, "examples": total or None, "classes": classes}
        if not (model.round or run.is_app) and run.run_kind.has_rounds:
            model.provenance = json.dumps(facts | {"is_imported": True})
            continue
        if guarantee := run.run_file.get("privacy") and _guarantee(session, run, model, journal):
            facts["guarantee"] = to_dict(guarantee)
        if not model.round:
            facts |= _fit_facts(run, journal)
        model.provenance = json.dumps(facts | {"earlier": _earlier_evaluation(session, model)})
    _record_parent(session, run, journal)
    measure = run.run_file.get("measure") or {}
    if measure.get("models") and run.state == "completed":
        _record_results(session, run, journal, measure)
    session.flush()


def _guarantee(session: Session, run: Run, model: Model, journal: Path) -> Guarantee | None:
    """Return a private run's guarantee for a model. Without a record of its ancestors, a warm start has no ε."""
    guarantee = ancestry.of_model(model_path(journal, model.round))
    # A download of a Flower app's model has no header, so only the store can tell it from pretrained weights.
    is_unrecorded = guarantee is None or (not guarantee.is_inherited and model_parents.parent_on_card(session, run))
    if is_unrecorded and model_parents.initial_path(run):
        return ancestry.untrained(run.run_file).continuing(None)
    return guarantee


def _record_parent(session: Session, run: Run, journal: Path) -> None:
    orphans = session.scalars(select(Model).where(Model.run == run.number, Model.parent_run.is_(None))).all()
    if not orphans or not model_parents.initial_path(run):
        return
    digest = model_parents.initial_digest(session, run)
    if not digest and not model_parents.parent_on_card(session, run):
        # An imported journal has no audit record with the digest. Round 0 is a copy, unless the header differs.
        with contextlib.suppress(FLError):
            initialised = load_state(journal).initialised
            digest = initialised.digest if initialised else ""
    for model in orphans:
        model.provenance = json.dumps(json.loads(model.provenance) | {model_parents.INITIAL_DIGEST: digest})
    session.flush()
    if parent := model_parents.parent_on_card(session, run):
        for model in orphans:
            model.parent_run = parent.run.number
            model.parent_round = parent.round


def _fit_facts(run: Run, journal: Path) -> dict[str, Any]:
    """Return the sites, rows, summary and test metrics of an analysis, which has no rounds."""
    try:
        found = journals.read_query_result(journal)
    except (FLError, OSError) as err:
        log.warning("the result of run %s is missing from its model's card: %s", run.name, err)
        return {}
    tested = found.get("evaluation", {})
    fit = {key: found[key] for key in ("title", "summary", "notes", "rows_dropped")} | {"test_rows": tested.get("rows")}
    sites = dict.fromkeys(found["sites"])
    return {"sites": sites, "examples": found["rows"], "fit": fit, "metrics": tested.get("metrics", {})}


def _training_sites(session: Session, model: Model) -> dict[str, int | None]:
    """Return the sites that trained a model, each with the number of examples in its last reply, if it sent one."""
    last = select(func.max(RoundReply.number)).where(
        RoundReply.run == model.run,
        RoundReply.round <= model.round,
        RoundReply.phase.in_(("train", "secagg")),
        RoundReply.outcome == "landed",
    )
    query = select(RoundReply.site, RoundReply.num_examples).where(
        RoundReply.number.in_(last.group_by(RoundReply.site))
    )
    return {site: count or None for site, count in session.execute(query.order_by(RoundReply.site))}


def _earlier_evaluation(session: Session, model: Model) -> dict[str, Any] | None:
    """Return the run's last evaluation at the sites, if it preceded the model's round, as in a private run."""
    at_sites = (Metric.run == model.run) & (Metric.place == "sites")
    number = session.scalar(select(func.max(Metric.round)).where(at_sites, Metric.round <= model.round))
    if number is None or number == model.round:
        return None
    query = select(Metric.name, Metric.value).where(at_sites, Metric.round == number)
    found = session.execute(query.order_by(Metric.name))
    return {"round": number, "metrics": {name: value if math.isfinite(value) else None for name, value in found}}


def _agreed_classes(path: Path) -> list[Any] | None:
    """Return the classes that ``data.classes = "found"`` selected."""
    try:
        with ArrayFile(path) as file:
            return standardisation.of_model(file).get("classes")
    except (FLError, OSError):
        return None


def _record_results(session: Session, run: Run, journal: Path, measure: Mapping[str, Any]) -> None:
    if session.scalar(select(ModelResult.model).where(ModelResult.run == run.number).limit(1)):
        return
    try:
        found = journals.read_query_result(journal)
    except (FLError, OSError) as err:
        log.warning("the result of run %s is missing from the model cards: %s", run.name, err)
        return
    at_s = run.finished_s or run.changed_s
    for path, result in dict(zip(measure["models"], _results(found), strict=False)).items():
        if (origin := origin_of(session, path)) and origin.model:
            question, text = measure["question"], json.dumps(result)
            session.merge(ModelResult(model=origin.model, run=run.number, question=question, at_s=at_s, result=text))


def _results(found: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the result for each model of a query, without the metrics of single sites."""
    shared = {key: found[key] for key in ("secure", "privacy", "warnings") if key in found}
    shared |= {"sites": len(found["sites"]), "without": sorted(found["without"])}
    if "yes" in found:
        yield shared | {"yes": found["yes"], "votes": found["votes"]}
    for result in found.get("models", ()):
        yield shared | {key: result[key] for key in ("rows", "metrics", "noise", "undefined") if key in result}
