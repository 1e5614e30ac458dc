"""The kinds of run, their properties, and the function that derives a run's kind.

Callers ask for a property of the kind, not for its name. A layer whose behaviour differs for each kind has one table:
``fl.workflows.kinds``, ``fl.report.kinds``, ``server.web.run`` and ``server.commands.query_result``.

This module is not in ``fl.runfile`` because the store and the commands need it without importing the tasks.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RunKind:
    """A kind of run. Kinds are compared by identity."""

    name: str
    noun: str
    """The kind in a sentence, with its article."""
    category: str
    """Its ``category`` in the store and the API."""
    category_title: str
    table: str = ""
    """The table of a run's configuration that selects this kind."""
    questions: tuple[str, ...] = ()
    """The possible values of ``question`` in its result. If there are several, ``table`` has that key too."""
    step: str = ""
    """The unit of its progress: ``round``, ``sum``, or empty if its progress is not counted."""
    can_forecast: bool = False
    is_query: bool = False
    """Whether it reuses the run file of another run, so that the settings of training are present but ignored."""
    has_estimates: bool = False
    """Whether its result is an ``AnalysisResult``."""
    runs_task_at_centre: bool = False
    """Whether the centre runs the task's code unconfined, so that the code cannot be uploaded."""

    @property
    def has_rounds(self) -> bool:
        """Whether it has rounds, with their metrics and resource usage."""
        return self.step == "round"

    @property
    def has_result(self) -> bool:
        """Whether it ends with a result in ``measured.json``."""
        return bool(self.questions)

    def question(self, tables: Mapping[str, Any]) -> str:
        """Return the ``question`` of the result of a run with this configuration."""
        return str(tables[self.table].get("question", self.questions[0]))


TRAINING = RunKind(
    name="training",
    noun="a training run",
    category="training",
    category_title="Training",
    step="round",
    can_forecast=True,
)
APP = dataclasses.replace(TRAINING, name="app", noun="a Flower app", table="flower_app", can_forecast=False)
ANALYSIS = RunKind(
    name="analysis",
    noun="an analysis",
    category="analysis",
    category_title="Analyses",
    table="analysis",
    questions=("analysis",),
    step="sum",
    has_estimates=True,
    runs_task_at_centre=True,
)
EVALUATION = RunKind(
    name="evaluation",
    noun="an evaluation",
    category="evaluation",
    category_title="Evaluations",
    table="measure",
    questions=("evaluation", "vote"),
    is_query=True,
)
QUERY = RunKind(
    name="query",
    noun="a query",
    category="query",
    category_title="Queries",
    table="measure",
    questions=("statistics", "readiness"),
    is_query=True,
)

KINDS = (TRAINING, APP, ANALYSIS, EVALUATION, QUERY)
"""In the order of display. Of several tables in one configuration, the later kind's decides; so queries come last."""

CATEGORY_TITLES = {kind.category: kind.category_title for kind in KINDS}


def kind_of(tables: Mapping[str, Any] | None = None, *, stored_kind: str = "run", category: str = "") -> RunKind:
    """Return the kind of a run.

    Args:
        tables: Its resolved run file or its journal's configuration. A table is a mapping or a section's dataclass.
        stored_kind: Its ``kind`` in the store, where a Flower app's run config may have keys of any name.
        category: Its ``category`` in the store, for lists, which have no ``tables``.

    Example:
        >>> kind_of({"measure": {"question": "vote"}}).name, kind_of({"measure": 1}, stored_kind="app").name
        ('evaluation', 'app')
    """
    if stored_kind == APP.name:
        return APP
    if tables is None:
        return next((kind for kind in KINDS if kind.category == category), TRAINING)
    present = [kind for kind in KINDS if tables.get(kind.table) is not None]
    if not present:
        return TRAINING
    table = tables[present[-1].table]
    question = table.get("question") if isinstance(table, Mapping) else getattr(table, "question", None)
    return next((kind for kind in present if question in kind.questions), present[-1])


def is_masked(tables: Mapping[str, Any]) -> bool:
    """Return whether a stored run file has secure aggregation: a ``[secagg]`` table, and not ``false`` or nothing."""
    return isinstance(tables.get("secagg"), Mapping)


def external_sites(tables: Mapping[str, Any]) -> list[str]:
    """Return the sites that only test the model of a stored run file."""
    return list((tables.get("evaluation") or {}).get("external_sites") or ())


def named_sites(tables: Mapping[str, Any]) -> list[str] | None:
    """Return the only sites that a stored run file may ask, with the external ones; ``None`` if it may ask any."""
    sites = tables.get("round", {}).get("sites")
    return [*sites, *external_sites(tables)] if sites else None
