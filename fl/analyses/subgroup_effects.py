"""Repeats a study's regression in subgroups, and compares the effects of its treatment."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from fl.analyses.base import Analysis
from fl.analyses.errors import TermError
from fl.analyses.formulas.task import FormulaAnalysis
from fl.data import tables
from fl.data.column_mapping import as_values
from fl.data.formula import Formula, name_of, respelled
from fl.data.grammar import Node, parse, quote
from fl.errors import ConfigError
from fl.metrics import distributions

_ONLY_OVERALL = ("contrasts", "by_site", "ph_test")
NOT_ESTIMABLE = "not estimable"
_NOTE = (
    "The model is fitted separately in each subgroup. The p-value for interaction is that of a Wald test that a term "
    "is equal in these fits, which it treats as independent. It is not adjusted for multiple testing."
)


@dataclasses.dataclass(frozen=True, slots=True)
class Subgroup:
    """One level of a column or condition, in which the analysis ``parent`` is repeated for some of its terms."""

    parent: str
    terms: Sequence[str]
    by: str
    level: str
    criterion: str
    outcome_columns: frozenset[str]
    family: str
    """The parent's family, or ``cox``. It determines which counts of the outcome output control checks."""

    @property
    def name(self) -> str:
        return f"{self.parent} ({self.by}: {self.level})"

    @property
    def columns(self) -> frozenset[str]:
        return frozenset(parse(self.criterion, "subgroups").columns)

    def reveals(self, other: Subgroup) -> bool:
        """Whether its result could show another subgroup's counts, directly or by subtraction from a model's."""
        if self.by != other.by and not self.columns & other.columns:
            return False
        if self.parent == other.parent:
            return True
        # A model that checks the same counts fails by itself, so a crude model can outlast an adjusted one.
        checks_same_counts = (self.by, self.family) == (other.by, other.family)
        return bool(self.outcome_columns & other.outcome_columns) and not checks_same_counts

    def describe_failure(self, error: TermError) -> str:
        """Return a warning that does not name the level."""
        return f"in {self.parent}, a subgroup by {self.by} is {NOT_ESTIMABLE}: {error.message}; {error.hint}"

    def restrict(self, table: Mapping[str, Any]) -> dict[str, Any]:
        """Return the parent's table for these rows."""
        inherited = {key: value for key, value in table.items() if key not in _ONLY_OVERALL}
        return inherited | {"filter": [*as_values(table.get("filter", ())), self.criterion]}


def expand(
    name: str, model: Analysis, treatment: object, subgroups: object, types: Mapping[str, Any]
) -> Iterator[Subgroup]:
    """Yield the levels of each entry of ``subgroups``: a categorical or yes/no column, or a condition."""
    entries, categories = as_values(subgroups), types.get("categories", {})
    if not (isinstance(treatment, str) and entries and all(isinstance(it, str) and it != treatment for it in entries)):
        raise ConfigError(
            "treatment must name a column, and subgroups must list other columns or conditions",
            hint='for example, treatment = "arm" and subgroups = ["sex", "age >= 65"]',
        )
    if not isinstance(model, FormulaAnalysis) or getattr(model, "ridge", None):
        raise ConfigError("subgroups needs a regression with standard errors", hint="use glm or cox, without ridge")
    terms = _terms(model, treatment)
    outcome_columns = frozenset(model.read_for(getattr(model, "target", None), model._event_column()))
    family = getattr(model, "family", model.kind)
    for by in entries:
        if by in categories:
            texts = [str(tables.as_text(level)) for level in as_values(categories[by])]
            criteria = {text: f"{quote(by)} == {Node('text', value=text)}" for text in texts}
        else:
            condition = quote(by) if by in types.get("yes_no", ()) else by
            criteria = {"no": f"!({condition})", "yes": condition}
        for level, criterion in criteria.items():
            yield Subgroup(name, terms, by, level, criterion, outcome_columns, family)


def _terms(model: FormulaAnalysis, treatment: str) -> list[str]:
    """Return the names of the treatment's coefficients, which must be its whole effect."""
    terms = model.design.terms
    treatment = respelled(treatment, (term.label for term in terms))
    if not (names := [term.name for term in terms if term.label == treatment]):
        labels = ", ".join(dict.fromkeys(term.label for term in terms))
        raise ConfigError(f"treatment is {treatment}, which is not a term of the model", hint=f"use one of {labels}")
    own = [it for it in Formula.of(model.formula).terms if treatment in map(name_of, it)] if model.formula else []
    if any(len(term) > 1 for term in own):
        raise ConfigError(
            f"the treatment {treatment} is in an interaction, so it has no single effect in a subgroup",
            hint="move subgroups to a model without that interaction",
        )
    if any(node.function in ("scale", "poly") for term in own for node in term[0].walk()):
        raise ConfigError(
            f"the treatment {treatment} may have another unit in each subgroup", hint="use a fixed one, as in I(x/10)"
        )
    return names


def combine(
    overall: dict[str, Any], fits: Sequence[tuple[Subgroup, Mapping[str, Any] | None]], withheld: Collection[str]
) -> dict[str, Any]:
    """Return a result with the table ``subgroups``. The variables without fits are ``withheld``, or have failed."""

    def terms_of(result: Mapping[str, Any]) -> dict[str, Any]:
        return {row["term"]: row for row in result["tables"]["coefficients"] if row["term"] in fits[0][0].terms}

    references = [term for term, row in terms_of(overall).items() if row["note"] == "reference"]

    def row_of(result: Mapping[str, Any] | None, term: str, by: str = "", level: str = "") -> dict[str, Any]:
        blank = dict.fromkeys(terms_of(overall)[term]) | {"term": term, "note": NOT_ESTIMABLE}
        if result is None:
            return {"subgroup": by, "level": level, "rows": None, "events": None, **blank, "p_interaction": None}
        own = terms_of(result)
        # If a level is absent or aliased, the others may be compared with another level than in all rows.
        if any(row["note"] != terms_of(overall)[name]["note"] for name, row in own.items()):
            own[term] = blank
        counts = {"rows": result["rows"], "events": result["summary"].get("events")}
        return {"subgroup": by, "level": level, **counts, **own[term], "p_interaction": None}

    variables = dict.fromkeys(it.by for it, _ in fits)
    spanned = [by for by in variables if _may_span(overall, [result for it, result in fits if it.by == by])]
    table = []
    for term in (term for term in terms_of(overall) if term not in references):
        table.append(row_of(overall, term))
        for by in variables:
            rows = [row_of(result, term, by, it.level) for it, result in fits if it.by == by]
            table += [row | {"p_interaction": None if by in spanned else _interaction(rows)} for row in rows]
    notes = list(overall["notes"])
    if any(result for _, result in fits):
        notes.append(_NOTE)
    if spanned:
        notes.append(
            f"There is no p-value for interaction with {', '.join(spanned)}, because a cluster may have rows in "
            "several subgroups. Test the interaction in a formula instead."
        )
    for by in dict.fromkeys(it.by for it, result in fits if result is None):
        notes.append(_explain(by, is_withheld=by in withheld))
    return overall | {"tables": overall["tables"] | {"subgroups": table}, "notes": notes}


def _may_span(overall: Mapping[str, Any], levels: Sequence[Mapping[str, Any] | None]) -> bool:
    """Whether the counts of clusters allow one to have rows at several levels, whose fits are then dependent."""
    fitted = [result for result in levels if result]
    if "clusters" not in overall["summary"] or len(fitted) < len(levels):
        return False
    if overall["summary"]["clusters"] == overall["rows"]:
        return False
    clusters = sum(result["summary"].get("clusters", result["rows"]) for result in fitted)
    return bool(clusters > overall["summary"]["clusters"] or sum(result["rows"] for result in fitted) < overall["rows"])


def _explain(by: str, *, is_withheld: bool) -> str:
    """Name neither the level nor the fit's error, which can state that everyone in the level has the same outcome."""
    if is_withheld:
        cause = "has too few data for a site's policy"
    else:
        cause = (
            "is empty, cannot be fitted, has rows at fewer than three sites of a masked sum, "
            "or has too few data for analysis.min_cell in the outcome or a covariate"
        )
    return (
        f"The subgroups by {by} are {NOT_ESTIMABLE}: a subgroup of the same columns {cause}. "
        "No level is shown, because the others would reveal it by subtraction. "
        "If that is unexpected, check the sites' coding and units with fl data describe."
    )


def _interaction(rows: Sequence[Mapping[str, Any]]) -> float | None:
    known = [(row["coefficient"], row["std_error"] ** -2) for row in rows if row["std_error"]]
    if len(known) < 2:
        return None
    estimates, weights = np.transpose(known)
    statistic = weights @ np.square(estimates - np.average(estimates, weights=weights))
    return distributions.chi_squared_sf(float(statistic), len(known) - 1)
