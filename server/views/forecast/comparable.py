"""Selects the earlier runs from which a run file can be forecast."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import FLError
from fl.runfile import RunConfig
from fl.system.files import state_directory
from server.store.tables import Run
from server.views.page import Visible, restrict

MAX_CANDIDATES = 100
"""The number of the task's newest runs that are considered."""

SPEED_SETTINGS = ("batch_size", "optimiser", "device", "precision", "cpu_threads")
"""Keys of ``[training]`` that change a site's speed in a way that cannot be calculated."""


@dataclasses.dataclass(frozen=True, slots=True)
class PastRun:
    """An earlier run with its parsed run file."""

    row: Run
    config: RunConfig


def find(session: Session, config: RunConfig, project: str, visible: Visible, before_s: float) -> list[PastRun]:
    """Return the visible runs of the same workload, newest first.

    Runs that also have the same speed settings are preferred. Runs without secure aggregation are used for secure ones
    only if there are none.
    """
    query = select(Run).where(~Run.is_app, Run.category == "training", Run.rounds_done > 0)
    # Matching the stored text keeps other tasks from using up the candidates. Stored paths may be abbreviated.
    options = (json.dumps({key: value}, sort_keys=True, default=str)[1:-1] for key, value in config.task.items())
    texts = [text for text in options if "/" not in text and len(text) < 1000][:20]
    query = query.where(Run.submitted_s <= before_s, *(Run.config.contains(text, autoescape=True) for text in texts))
    if ":" in config.task["name"]:  # in another project, the same import path is different code
        query = query.where(Run.project == project)
    found, workload = [], _workload(config)
    for row in session.scalars(restrict(query, visible).order_by(Run.number.desc()).limit(MAX_CANDIDATES)):
        try:
            past = RunConfig.from_dict(state_directory.expand(row.run_file))
        except FLError:  # written by another release
            continue
        if _workload(past) == workload and (config.secagg or not past.secagg):
            found.append(PastRun(row, past))
    found = [past for past in found if past.config.secagg] or found
    return [past for past in found if not changed_settings(config, past.config)] or found


def changed_settings(config: RunConfig, past: RunConfig) -> list[str]:
    """Return the settings that differ between two runs, and whose effect on time is unknown."""
    keys = [f"training.{key}" for key in SPEED_SETTINGS if getattr(config.training, key) != getattr(past.training, key)]
    if config.run.keep_loaded != past.run.keep_loaded:
        keys.append("run.keep_loaded")
    return keys + ["round.encoding"] * ((config.round.encoding or "float32") != (past.round.encoding or "float32"))


def _workload(config: RunConfig) -> tuple[Any, ...]:
    """Return the settings that determine the model, the data and the kind of work at a site."""
    privacy = config.privacy and (config.privacy.protects, config.privacy.mode)
    task = json.dumps(config.task, sort_keys=True, default=str)
    work = config.round.work or "epochs"
    return task, config.run.dataset, bool(config.run.send_frozen), config.personalisation, privacy, work
