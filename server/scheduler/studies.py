"""Describes a Flower run to the sites. The gateway attaches the description to its response to ``get-run``."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config.run_kinds import external_sites
from fl.protocol import protection
from fl.protocol.study import FOR_AUROC, Study
from server.scheduler.states import ACTIVE
from server.store import Store, model_files, model_parents
from server.store.tables import Run


def study_of(store: Store, flower_run: int, site: str = "") -> Study | None:
    """Return the description of a Flower run for a site.

    Returns:
        An empty study for a run that was submitted to SuperLink directly. ``None`` if the scheduler is submitting a run
        and has not stored its Flower run id yet, because it may be this one.

    Raises:
        StorageError: If the store cannot be read.
    """
    with store.read() as session:
        # In this order, so that a submission that is stored between the two queries is not missed.
        is_submitting = session.scalar(select(Run.number).where(Run.state.in_(ACTIVE), Run.flower_run.is_(None)))
        run = session.scalar(select(Run).where(Run.flower_run == str(flower_run)))
        if run is None:
            return None if is_submitting else Study()
        tables = {} if run.is_app else run.run_file
        has_baseline = tables.get("baseline") is not None
        study = Study(
            run=run.name,
            project=run.project,
            submitter=run.submitted_by,
            purpose=run.purpose,
            dataset=run.dataset,
            protection="" if run.is_app else protection.declared(run.run_file),
            state_id=_state_id(run) if run.is_app and run.has_journal else "",
            initial_model="supplied" if model_parents.initial_path(run) else "",
            intervals=_further_sums(tables),
            baseline="requested" if has_baseline else "",
        )
        model = _tested_at(session, site, run.name, tables)
    if model:
        unmasked = protection.declared({**tables, "secagg": False})
        return dataclasses.replace(study, only_tests=model, protection=unmasked, baseline="")
    return study


def _tested_at(session: Session, site: str, run: str, tables: Mapping[str, Any]) -> str:
    """Return ``Study.only_tests`` for a run file."""
    measure = tables.get("measure") or {}
    if measure.get("on") != "external":
        return f"the one that run {run} chooses" if site in external_sites(tables) else ""
    path = measure["models"][0]
    origin = model_files.origin_of(session, path)
    if origin is None:  # it was deleted, and the query fails
        return PurePath(path).name
    return f"model {origin.model}" if origin.model else f"round {origin.round} of run {origin.run.name}"


def _further_sums(tables: Mapping[str, Any]) -> str:
    """Return ``Study.intervals`` for a run file."""
    evaluation = tables.get("evaluation", {})
    if tables.get("privacy") is not None:
        return ""
    if tables.get("baseline") is not None or evaluation.get("intervals"):
        return "requested"
    if measure := tables.get("measure"):
        is_evaluated = measure.get("question") == "evaluation"
    else:
        is_evaluated = evaluation.get("sites_every") != 0 and (tables.get("holdout") or {}).get("fraction") != 0
    return FOR_AUROC if is_evaluated and "auroc" in (evaluation.get("metrics") or ()) else ""


def _state_id(run: Run) -> str:
    """Identify a run across its restarts, but not across a restore from a backup, which sites may be ahead of."""
    identity = f"{run.name} {run.submitted_s:.3f} {run.app_digest} {run.app_summary.get('round_offset', 0)}"
    return hashlib.sha256(identity.encode()).hexdigest()[:32]
