"""Read models that come from a run's directory instead of the store: its breakdown by site, and a query's result."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from sqlalchemy.orm import Session

from fl.errors import ConfigError, FLError
from fl.report.breakdown import Breakdown as Breakdown
from fl.report.breakdown import rebuild
from fl.report.result import read_result
from server.home import Home
from server.scheduler.states import ACTIVE
from server.store.model_files import origin_of
from server.store.tables import Run
from server.views.page import Visible

log = logging.getLogger(__name__)

_REBUILDING = threading.Lock()
"""Journals are parsed one at a time, because each is held in memory."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class QueryModel:
    """A model that a query evaluated or voted on."""

    label: str
    """``model 3``, or ``RUN@ROUND`` for a checkpoint."""
    number: int | None
    """Its number in the registry, if it is registered and visible."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class QueryResult:
    """The result of a query or an analysis."""

    question: str
    """``readiness``, ``statistics``, ``evaluation``, ``vote`` or ``analysis``."""
    models: tuple[QueryModel, ...]
    """In the order of the result's ``models``."""
    result: Mapping[str, Any]
    """As ``--json`` of ``fl data`` and ``fl model`` prints it."""


def query_result(session: Session, home: Home, run: Run, visible: Visible = None) -> QueryResult:
    """Return the result of a query or an analysis.

    Raises:
        ConfigError: If the run is neither, or has no result yet.
        JournalError: If the journal or the result is missing or corrupt.
    """
    kind, tables = run.run_kind, run.run_file
    if not kind.has_result:
        raise ConfigError(f"run {run.name} is not a query or an analysis", hint=f"fl run show {run.name}")
    found = read_result(home.runs / run.name)
    models = tuple(_model(session, path, visible) for path in tables[kind.table].get("models", ()))
    return QueryResult(question=kind.question(tables), models=models, result=found)


def breakdown(home: Home, run: Run, *, timeout_s: float | None = None) -> Breakdown | None:
    """Return a run's breakdown by site, which is empty if the run has no readable journal.

    The run controller saves it as it ingests the journal. If it is missing, as after a restore, it is
    rebuilt once in the background; the result is ``None`` if that takes longer than ``timeout_s``.
    """
    directory = home.runs / run.name
    saved = Breakdown.load(directory)
    if saved and (run.state in ACTIVE or saved.lines == run.lines):
        return saved
    if not run.lines or not directory.is_dir():
        return Breakdown()
    try:
        return _rebuild_once(directory, run.lines).result(timeout_s)
    except TimeoutError:
        return saved


@functools.lru_cache(maxsize=32)
def _rebuild_once(directory: Path, lines: int) -> Future[Breakdown]:
    """Start a rebuild. ``lines`` is part of the cache key, so that a journal that has grown is read again."""
    future: Future[Breakdown] = Future()

    def work() -> None:
        found = Breakdown()
        try:
            with _REBUILDING:
                found = rebuild(directory)
            with contextlib.suppress(FLError):
                found.save(directory)
        except FLError as err:
            log.warning("run %s has no breakdown by site: %s", directory.name, err)
        finally:
            future.set_result(found)

    threading.Thread(target=work, name="breakdown", daemon=True).start()
    return future


def _model(session: Session, path: str, visible: Visible) -> QueryModel:
    origin = origin_of(session, path)
    if origin is None:
        return QueryModel(label=Path(path).name, number=None)
    if visible is not None and origin.run.project not in visible:
        return QueryModel(label="a model of another project", number=None)
    label = f"model {origin.model}" if origin.model else f"{origin.run.title}@{origin.round}"
    return QueryModel(label=label, number=origin.model)
