"""Reads the rows of an analysis with ``task.formula``, whose plain keys may then name derived columns."""

from __future__ import annotations

import dataclasses
import functools
import json
import types
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from fl.analyses.base import Analysis
from fl.analyses.controlled_cells import Cell
from fl.analyses.formulas.terms import Expansion, cells_of_outcome, columns_of
from fl.analyses.incomplete import Gap
from fl.analyses.regression.design import Design
from fl.analyses.rows import Nullable, OnlyTarget, Rows, TableSource, WithoutTarget
from fl.arrays import F64
from fl.data import row_rule
from fl.data.expressions import CONDITION, Compiler, Expression, located
from fl.data.formula import KEY, Formula
from fl.data.tables import yes_no
from fl.errors import ConfigError, TaskError
from fl.tasks.builtin.row_filter import built_in_option

UNSET: Any = None
"""The default of a key that a formula can supply. ``_apply_formula`` replaces it, or raises."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class WithFormula(Analysis):
    """Base class of regressions and survival curves. Their ``__post_init__`` starts with ``_apply_formula``."""

    formula: str | None = None
    """The outcome and the terms in R's notation, such as ``y ~ arm * sex + log(crp)``, in place of their own keys."""

    _formula_sets_by: ClassVar[bool] = False

    def _apply_formula(self, *required: str) -> None:
        text = built_in_option(self, "formula")
        object.__setattr__(self, "columns", self.columns or ())
        for key, value in ({} if text is None else Formula.of(text, sets_by=self._formula_sets_by).options()).items():
            if not hasattr(self, key):
                raise ConfigError(
                    f"{KEY} sets the {key}, which {self.kind} does not have",
                    hint="Surv() is for cox and kaplan_meier, strata() for cox, and cbind() and offset() for glm",
                )
            if getattr(self, key) and getattr(self, key) != value:
                raise ConfigError(f"task.{key} differs from what {KEY} says", hint=f"leave task.{key} out")
            object.__setattr__(self, key, value)
        for key in required:
            if not getattr(self, key):
                raise ConfigError(
                    f"task.{key} is missing", hint=f"set it, or {KEY}", code="missing_key", key=f"task.{key}"
                )

    @property
    def expansion(self) -> Expansion:
        if (text := built_in_option(self, "formula")) is None:
            return Expansion(Design.of(self))
        kinds = {"categories": dict(self.categories), "dates": dict(self.dates), "yes_no": self.yes_no}
        return _expand(text, json.dumps(kinds, default=str), self._formula_sets_by)

    def table(
        self, target: str, *, classes: Sequence[Any] = (), more: Sequence[str] = (), yes_no: Sequence[str] = ()
    ) -> TableSource:
        """See ``Analysis``. In place of a derived column, it reads the columns from which that is computed."""
        if not (roles := self.expansion.roles):
            return self._plain_table(target, classes, more, yes_no)
        for name in roles.keys() & {*yes_no, *[target] * bool(classes)}:
            if roles[name].op in ("Log", "Exp", "Sqrt") or tuple(classes) not in ((), (0, 1)):
                raise ConfigError(
                    f"the outcome {name} in {KEY} must be a condition or 0 and 1, without task.classes",
                    hint="write it as in status == 2; for a number, glm needs another task.family",
                )
        named = [
            it for name in (target, *more, *yes_no) for it in (columns_of(roles[name]) if name in roles else [name])
        ]
        yes_no = [name for name in yes_no if name not in roles]
        more = [name for name in dict.fromkeys(named) if name not in (*self.columns, *yes_no, target)]
        if target in roles:
            return WithoutTarget(**self._table_options(more, yes_no), target=named[0])
        return self._plain_table(target, classes, more, yes_no)

    def _plain_table(
        self, target: str, classes: Sequence[Any], more: Sequence[str], yes_no: Sequence[str]
    ) -> TableSource:
        if self.columns or more or yes_no:
            return super().table(target, classes=classes, more=more, yes_no=yes_no)
        return OnlyTarget(**self._table_options((), ()), target=target, classes=tuple(classes))

    def _yes_no_outcome(self) -> str | None:
        """Return the column of ``Rows`` that must be 0 or 1, if there is one."""
        return self._event_column()

    def read_for(self, *names: str | None) -> set[str]:
        """Return the table's columns behind these plain or derived columns."""
        derived = self.expansion.roles
        columns: set[str] = set()
        for name in filter(None, names):
            columns.update(columns_of(derived[name]) if name in derived else [name])
        return columns

    def _derived_cells(self) -> list[Cell]:
        cells = super()._derived_cells()
        name = self._yes_no_outcome() or ""
        if event := self.expansion.roles.get(name):
            cells += cells_of_outcome(name, event)
        return cells

    def describe_event(self, name: str, classes: Sequence[Any] = (0, 1)) -> str:
        if (derived := self.expansion.roles.get(name)) is None:
            return yes_no.describe(name, self.value_map, self.missing_values, classes)
        return f"The event is {name}." if derived.kind == CONDITION else f"A row has the event if {name} is 1."

    def _nullable(self) -> Nullable:
        if (text := built_in_option(self, "formula")) is None:
            return {}
        terms = [*self.expansion.roles.values(), *(it.operand for it in self.expansion.variables)]
        required = [getattr(self, key, None) for key in ("offset", "exposure", "weights", "trials", "entry", "by")]
        required += getattr(self, "strata", None) or ()
        columns = [name for name in row_rule.nullable_columns(text) if name not in required]
        return {name: [term for term in terms if name in columns_of(term)] for name in columns}

    def _gaps(self) -> Sequence[Gap]:
        return [gap for column in self._nullable() if (gap := self.expansion.gap(column))]

    def _derive(self, rows: Rows) -> Rows:
        roles = self.expansion.roles
        if twice := rows.values.keys() & {*roles, *self.expansion.columns}:
            raise TaskError(f"{min(twice)} is both a column and a term of {KEY}; rename the column", public=True)
        for name, expression in [*roles.items(), *((it.name, it.operand) for it in self.expansion.variables)]:
            if not np.isfinite(expression.evaluate(rows.values)).all():
                problem = f"{name} in {KEY} is infinite or undefined for some rows"
                hint = "change the term, as in log(x + 1) or cut(x, c(-Inf, 5, Inf)), or exclude them with task.filter"
                raise TaskError(problem, hint=hint, public=f"{problem}; {hint}")
        rows = self.extend(rows, roles)
        event = self._yes_no_outcome() or ""
        # R's Surv also accepts 1 and 2, but a site that has only 1 could not determine which coding applies.
        if event in roles and not np.isin(rows[event], (0, 1)).all():
            problem = f"the outcome {event} in {KEY} is neither 0 nor 1 for some rows"
            hint = "check the site's coding, or name the event, as in status == 2; for a number, set task.family of glm"
            raise TaskError(problem, hint=hint, public=f"{problem}; {hint}")
        return rows

    def extend(self, rows: Rows, columns: Mapping[str, Expression], constants: Sequence[float] | F64 = ()) -> Rows:
        known = {**rows.values, **dict(zip(self.expansion.constants, map(np.asarray, constants), strict=False))}
        derived = {name: np.full(len(rows), it.evaluate(known)) for name, it in columns.items()}
        return dataclasses.replace(rows, values={**rows.values, **derived}, _derived=(*rows._derived, *derived))


@functools.lru_cache(64)
def _expand(text: str, kinds: str, sets_by: bool) -> Expansion:
    formula = Formula.of(text, sets_by=sets_by)
    with located(KEY):
        return Expansion.of(formula, Compiler(types.SimpleNamespace(**json.loads(kinds))))
