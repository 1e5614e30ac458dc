"""Describes in sentences what a study computes. The settings need not be valid."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from edge.owner.approvals.quoting import quote
from edge.owner.approvals.review.model import Section, Statement, origin_of, quote_all, warning
from edge.owner.approvals.summary import StudySummary
from fl.analyses.study import MAX_PARTS
from fl.config.task_specs import kinds_in, spec_of, tables_of
from fl.data.formula import expanded
from fl.report.analysis.sentences import option_sentences

Table = Mapping[str, Any]


_KEYS = ("columns", "target", "time", "event", "step", "until")
_REGRESSIONS = {"binomial": "logistic regression", "gaussian": "linear regression", "poisson": "Poisson regression"}
_OPTIONS = {
    "by": "It compares the groups of {}.",
    "formula": "Its formula is {}.",
    "classes": "The outcome's classes are {}.",
    "base": "It starts from the model {}.",
}
_ANY_USE = (
    "A run of this study may only describe the data, or also train a model. The site cannot tell in advance, so an "
    "approval permits all of the following."
)
"""A query has the same scope as the training that it prepares."""
_RECODINGS = {"value_map": "Values are merged or renamed", "missing_values": "Some values are treated as missing"}


def section(summary: StudySummary) -> Section:
    """Return a paragraph for each analysis, and the other requests that an approval permits."""
    return Section("plan", "What is computed", list(_statements(summary)), origin=origin_of(summary))


def selections(table: Table) -> Iterator[str]:
    """Yield the sentences for the keys that choose or recode rows."""
    if table.get("filter"):
        yield f"Only rows with {quote_all(table['filter'])} are used."
    for key, sentence in _RECODINGS.items():
        if setting := table.get(key):
            yield f"{sentence}: {quote(setting)}."


def _statements(summary: StudySummary) -> Iterator[Statement]:
    if summary.kind != "built-in task":
        yield Statement(
            f"The researcher's own program, the {summary.code_kind} {quote(summary.code_name)}, runs on the data. "
            "This site cannot tell what it computes, so have a programmer read the code below."
        )
        return
    tables = tables_of(summary.settings)
    if summary.only_tests:
        yield Statement("The site measures how well one finished model predicts its records.")
        return
    if not kinds_in(summary.settings):
        yield Statement(_ANY_USE)
    for table in tables[:MAX_PARTS]:
        own = {key: value for key, value in table.items() if value is not summary.settings.get(key)}
        sentences = [*_analysis(table), *selections(own)]
        yield Statement(" ".join(sentences), quote(table["id"], 40) if "id" in table else "")
    if len(tables) > MAX_PARTS:
        yield warning(f"Only the first {MAX_PARTS} are described here; the details have all analyses.")
    others = [
        "The centre may also check whether the data suits the study, and query statistics of the same data, such as "
        "counts, averages and histograms."
    ]
    if spec_of(summary.settings).has_model:
        others.append("It may evaluate models, that is, measure how well they predict this site's records.")
    yield Statement(" ".join(others))


def _analysis(table: Table) -> Iterator[str]:
    name = str(table.get("name"))
    spec = spec_of(table)
    if not spec.computes:
        yield f"This site cannot describe the task {quote(name)}."
        return
    task = expanded(table)
    fields = {key: quote_all(task.get(key)) for key in _KEYS}
    is_overall = spec.computes_overall and not task.get("columns")
    template = spec.computes_overall if is_overall else spec.computes
    regression = _REGRESSIONS.get(str(task.get("family", "binomial")), "regression")
    yield template.format(regression=regression, **fields)
    for key, sentence in _OPTIONS.items():
        if task.get(key):
            yield sentence.format(quote_all(task[key]))
    yield from option_sentences(task, quote_all, is_planned=True)
