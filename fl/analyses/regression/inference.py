"""What ``glm`` and ``cox`` report beyond their coefficients: covariance, joint tests, contrasts and counts by level.

Shape letters: N rows, P parameters, E coefficients that have a standard error.
"""

from __future__ import annotations

import abc
import dataclasses
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses import dependence
from fl.analyses.codec import Field, Integers
from fl.analyses.estimates import Estimates
from fl.analyses.formulas.task import FormulaAnalysis
from fl.analyses.regression.design import INTERCEPT, Basis, Design, Term, estimate_row
from fl.analyses.regression.linear import NUMERIC
from fl.analyses.rows import Rows
from fl.analyses.steps import FitOptions, Step, Total
from fl.arrays import F64
from fl.config import unknown
from fl.data.formula import respelled
from fl.errors import ConfigError
from fl.metrics import distributions
from fl.tasks.builtin.row_filter import built_in_option

MAX_COVARIANCE = 200
"""The most coefficients whose covariance matrix a result contains. It then takes about 2 MB."""

_BY_LEVEL = "by level"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Regression(FormulaAnalysis):
    """The options of inference that ``glm`` and ``cox`` share."""

    contrasts: dict[str, dict[str, float]] | None = None
    """Named sums of coefficients to estimate, such as ``{ "III vs II" = { "stage[III]" = 1, "stage[II]" = -1 } }``."""

    by_site: str | None = None
    """A term to estimate at each site, with a test of heterogeneity. It needs each site owner's permission."""

    @abc.abstractmethod
    def _outcomes(self, rows: Rows) -> list[F64]:
        """Return each row's events, and then any non-events; nothing for a linear model."""

    def informative_outcomes(self, rows: Rows) -> list[F64]:
        """Return the outcomes on which a site's own estimate rests."""
        return self._outcomes(rows) or [np.ones(len(rows))]

    def _reveals_site(self) -> bool:
        return built_in_option(self, "by_site") is not None

    def _check_inference(self, *, has_intercept: bool) -> None:
        names = [INTERCEPT] * has_intercept + [term.name for term in self.design.terms]
        for name, factors in (built_in_option(self, "contrasts") or {}).items():
            if len({_known_name(f"task.contrasts.{name}", "coefficient", it, names) for it in factors}) < len(factors):
                raise ConfigError(f"task.contrasts.{name} names a coefficient twice", hint="leave one out")
            if not (any(factors.values()) and all(map(math.isfinite, factors.values()))):
                raise ConfigError(f"task.contrasts.{name} must have finite factors that are not all 0")
        if self._reveals_site():
            labels = [term.label for term in self.design.terms]
            object.__setattr__(self, "by_site", _known_name("task.by_site", "term", str(self.by_site), labels))
        for key, others in (("contrasts", ["ridge"]), ("by_site", ["ridge", "weights", "robust", "firth"])):
            if built_in_option(self, key) and (other := next((it for it in others if getattr(self, it, None)), None)):
                raise ConfigError(f"task.{key} has no valid test with task.{other}", hint="leave one out")


def _known_name(key: str, kind: str, name: str, known: list[str]) -> str:
    if (name := respelled(name, known)) not in known:
        error = unknown(kind, name, set(known))
        raise ConfigError(f"{key}: {error.message}", hint=error.hint)
    return name


def first_step(options: FitOptions, *, robust: bool | None, ridge: float) -> Step:
    """Return the first step, which also counts by level. A penalised fit has no errors that dependence could affect."""
    return Step("moments", {_BY_LEVEL: True} | dependence.arguments(False if ridge else robust, options))


def level_fields(task: Regression, step: Step) -> dict[str, Field]:
    return {_BY_LEVEL: Integers(4 * len(_levels(task)), 50)} if step.arguments.get(_BY_LEVEL) else {}


def count_levels(task: Regression, step: Step, rows: Rows) -> dict[str, npt.ArrayLike]:
    """At a site: return each level's rows, events, people with an event, and people with a non-event."""
    if not step.arguments.get(_BY_LEVEL):
        return {}
    outcomes = [*task._outcomes(rows), *np.zeros((2, len(rows)))][:2]
    counts = []
    for term, value in _levels(task):
        is_level_N = rows[term.column] == value
        people = [rows._count_people(is_level_N & (outcome_N > 0)) for outcome_N in outcomes]
        counts += [is_level_N.sum(), outcomes[0][is_level_N].sum(), *people]
    return {_BY_LEVEL: counts}


def _levels(task: Regression) -> list[tuple[Term, int]]:
    """Return the levels of factors, and both values of yes/no columns."""
    return [
        (term, value)
        for term in task.design.terms
        for value in ((term.level,) if term.level != NUMERIC else (0, 1) if term.column in task.yes_no else ())
    ]


def with_levels(found: Estimates, task: Regression, first: Total, min_cell: int) -> Estimates:
    """Add the table ``levels``. One small count hides all events of its factor, because the total would reveal it."""
    if not (levels := _levels(task)):
        return found
    counts = list(zip(levels, first[_BY_LEVEL].reshape(-1, 4).tolist(), strict=True))
    hidden = {term.label for (term, _), (_, _, *people) in counts if any(0 < it < min_cell for it in people)}
    table = [
        {"term": term.name, "rows": rows}
        | ({"events": None if term.label in hidden else events} if "events" in found.summary else {})
        for (term, value), (rows, events, _, _) in counts
        if value or term.level != NUMERIC
    ]
    notes = [f"Events by level are withheld because of small counts: {', '.join(sorted(hidden))}."] * bool(hidden)
    return dataclasses.replace(found, tables={**found.tables, "levels": table}, notes=[*found.notes, *notes])


def with_tests(
    found: Estimates, task: Regression, basis: Basis, covariance_PP: F64 | None, confidence: float, df: float = math.inf
) -> Estimates:
    """Add joint tests, contrasts and the covariance matrix.

    Only the correlations of ``covariance_PP`` are used, so each coefficient may have any unit there.
    """
    if covariance_PP is None:
        return found
    rows = {row["term"]: row for row in found.tables["coefficients"]}
    parameters = [INTERCEPT] * (len(covariance_PP) - len(basis)) + basis.names
    places = [place for place, name in enumerate(parameters) if rows[name]["std_error"]]
    names, deviations_E = [parameters[place] for place in places], np.sqrt(np.diag(covariance_PP)[places])
    wald = _Wald(rows, names, covariance_PP[np.ix_(places, places)] / deviations_E / deviations_E[:, None])
    tables = {
        "joint_tests": list(wald.joint_tests(basis.design, df)),
        "contrasts": [
            wald.contrast(name, factors, confidence, df, bool(found.ratio))
            for name, factors in (built_in_option(task, "contrasts") or {}).items()
        ],
        "covariance": wald.covariance() if len(names) <= MAX_COVARIANCE else [],
    }
    return dataclasses.replace(found, tables={**found.tables, **{name: it for name, it in tables.items() if it}})


def statistic_row(term: str, test: str, chi_squared: float, df: int, df_denominator: float) -> dict[str, Any]:
    """Return the row of a chi-squared test, or of its F test if the dispersion is estimated."""
    row = {"term": term, "test": test, "statistic": None, "df": df, "df_denominator": None, "p_value": None}
    if df < 1 or math.isnan(chi_squared):
        return row
    if math.isinf(df_denominator):
        return row | {"statistic": chi_squared, "p_value": distributions.chi_squared_sf(chi_squared, df)}
    p_value = distributions.f_sf(chi_squared / df, df, df_denominator)
    return row | {"test": "F", "statistic": chi_squared / df, "df_denominator": df_denominator, "p_value": p_value}


@dataclasses.dataclass(frozen=True, slots=True)
class _Wald:
    """The table of coefficients by name, and the correlations of those that have a standard error."""

    rows: dict[str, Any]
    names: list[str]
    correlation_EE: F64

    def column(self, key: str) -> F64:
        return np.array([self.rows[name][key] for name in self.names], np.float64)

    def covariance(self) -> list[dict[str, Any]]:
        with np.errstate(all="ignore"):
            covariance_EE = self.correlation_EE * np.outer(self.column("std_error"), self.column("std_error"))
        lines = zip(self.names, covariance_EE.tolist(), strict=True)
        return [{"(term)": name, **dict(zip(self.names, line, strict=True))} for name, line in lines]

    def joint_tests(self, design: Design, df: float) -> Iterator[dict[str, Any]]:
        for label in dict.fromkeys(term.label for term in design.terms):
            own = [term.name for term in design.terms if term.label == label]
            if len(own) == 1 and ":" not in label:
                continue
            is_own_E, count = np.isin(self.names, own), sum(not self.rows[name]["note"] for name in own)
            block, scores = self.correlation_EE[np.ix_(is_own_E, is_own_E)], self.column("statistic")[is_own_E]
            is_regular = 0 < len(scores) == count and np.linalg.eigvalsh(block)[0] > 1e-12
            chi_squared = float(scores @ np.linalg.solve(block, scores)) if is_regular else math.nan
            yield statistic_row(label, "Wald chi-squared", chi_squared, count, df)

    def contrast(
        self, name: str, factors: dict[str, float], confidence: float, df: float, has_ratio: bool
    ) -> dict[str, Any]:
        factors = {respelled(term, self.rows): factor for term, factor in factors.items()}
        used = {term for term, factor in factors.items() if factor and self.rows[term]["note"] != "reference"}
        factors_E = np.array([factors.get(term, 0.0) for term in self.names])
        with np.errstate(all="ignore"):
            errors_E = factors_E * self.column("std_error")
            total, variance = factors_E @ self.column("coefficient"), errors_E @ self.correlation_EE @ errors_E
            is_estimable = used <= set(self.names) and variance > 1e-12 * errors_E @ errors_E
        estimate, error = (np.float64(total), np.sqrt(variance)) if is_estimable else (np.nan, np.nan)
        note = "" if is_estimable else "not estimable"
        return estimate_row(name, float(estimate), float(error), confidence, df, has_ratio) | {"note": note}
