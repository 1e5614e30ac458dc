"""Divide a result into its analyses, and apply the run file's ``[labels]``. The stored result keeps its own names."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from fl.data.formula import expanded

Row = Mapping[str, Any]

_NAME = re.compile(r"""("[^"]*"|'[^']*')|`([^`]+)`|(?<![\w.])([^\W\d][\w.]*)(?![\w.(])""")
_BASIS = re.compile(r"((ns|poly)\((`[^`]+`|[^,]+).*\))(\d*)")


def parts(found: Row) -> dict[str, Row]:
    """Return the analyses of a study by name, each as a complete result. A single analysis has the empty name."""
    shared = {key: value for key, value in found.items() if key != "parts"}
    return {part["name"]: shared | part for part in found.get("parts", ())} or {"": found}


def title(found: Row) -> str:
    """Return the title of a result, or of one analysis of a study."""
    names = Names(found)
    given = names.given("analyses").get(found["name"]) if "name" in found else names.labels.get("title")
    columns = "|".join(map(re.escape, names.given("columns"))) or "(?!)"
    pattern = rf"\b(to|of|by|for) ({columns})(?=,|$)"
    return str(given or re.sub(pattern, lambda it: f"{it[1]} {names.column(it[2])}", found["title"]))


def labelled(found: Row) -> Row:
    """Return one analysis with labels in its title and tables. ``basis_terms`` are those of splines and polynomials."""
    names, tables = Names(found), found["tables"]
    terms = [str(row.get("term")) for row in tables.get("coefficients", ())]
    basis = [term for term in terms if "formula" in names.task and re.search(r"\b(ns|poly)\(", term)]
    if names.labels:
        tables = {name: [names.row(row) for row in rows] for name, rows in tables.items()}
        basis = [names.row({"term": term})["term"] for term in basis]
    for name in ("subgroups", "site_estimates"):
        if name in tables and (versus := _reference(found, names, name)):
            tables = {**tables, name: [{**row, "term": f"{row['term']} vs {versus}"} for row in tables[name]]}
    return {**found, "title": title(found), "tables": tables, "basis_terms": basis}


def _reference(found: Row, names: Names, table: str) -> str:
    """Return the level with which a table compares the other levels of one category, if it does."""
    for row in found["tables"].get("coefficients", ()):
        column, _, level = str(row.get("term")).partition("[")
        is_compared = all(str(it.get("term")).startswith(f"{column}[") for it in found["tables"][table])
        if row.get("note") == "reference" and is_compared:
            return names.level(column.strip("`"), level[:-1])
    return ""


class Names:
    """The labels of one analysis."""

    def __init__(self, found: Row) -> None:
        self.labels: Row = found.get("labels") or {}
        self.task: Row = expanded(found.get("task") or {})
        self._owners: dict[tuple[str, str], str] = {}
        self._terms = {term.replace(" ", ""): label for term, label in self.given("terms").items()}

    def given(self, key: str) -> Row:
        """Return one table of ``[labels]``."""
        return self.labels.get(key) or {}

    def column(self, name: str, *, with_unit: bool = False) -> str:
        """Return a column's label."""
        unit = with_unit and self.given("units").get(name)
        return str(self.given("columns").get(name, name)) + (f" ({unit})" if unit else "")

    def time(self) -> str:
        """Return the label of the time axis; empty if it has neither a label nor a unit."""
        label, unit = (self.given(key).get(self.task.get("time", "")) for key in ("columns", "units"))
        return f"{label or 'Time'} ({unit})" if unit else label or ""

    def level(self, column: str, value: str) -> str:
        """Return the label of a category's value."""
        return self._distinct(f"level {column}", value, self.given("levels").get(column, {}).get(value, value))

    def term(self, name: str) -> str:
        """Return the label of a term such as ``arm[b]:log(dose)``."""
        if given := self._terms.get(name.replace(" ", "")):
            return str(given)
        if (column := name.strip("`")) in (*self.task.get("columns", ()), *self.given("columns"), *self.given("units")):
            return self.column(column, with_unit=True)
        for colon in re.finditer(":", name if "formula" in self.task else ""):
            left = name[: colon.start()]
            if ("[" not in left or left.endswith("]")) and not left.count("`") % 2 and not left.count('"') % 2:
                return f"{self.term(left)} \N{MULTIPLICATION SIGN} {self.term(name[colon.end() :])}"
        if found := re.fullmatch(r"(.+?)\[(.*)\]", name):
            column = re.sub(r"^(?:cut|factor|relevel)\((`[^`]+`|[\w.]+)[,)].*", r"\1", found[1]).strip("`")
            return f"{self._terms.get(found[1].replace(' ', '')) or self.term(column)}: {self.level(column, found[2])}"
        if found := _BASIS.fullmatch(name):
            whole = f"{self.term(found[3])}, {'spline' if found[2] == 'ns' else 'polynomial'}"
            return f"{self._terms.get(found[1].replace(' ', ''), whole)} {found[4]}".strip()
        if not re.search("[(<>=]", name):
            return name
        return _NAME.sub(lambda it: it[1] or self.column(it[2] or it[3]), name.replace(">=", "≥").replace("<=", "≤"))

    def row(self, row: Row) -> Row:
        """Return a table's row with labels."""
        texts = {key: value for key, value in row.items() if isinstance(value, str) and value}
        new: dict[str, str] = {
            key: self._distinct(key, texts[key], self.term(texts[key]))
            for key in ("term", "column", "subgroup")
            if key in texts
        }
        columns = {"group": self.task.get("by", ""), "level": texts.get("column") or texts.get("subgroup", "")}
        return {**row, **new, **{key: self.level(it, texts[key]) for key, it in columns.items() if key in texts}}

    def _distinct(self, kind: str, name: str, label: str) -> str:
        """Keep two names with one label apart, because rows are grouped by their labels."""
        return label if self._owners.setdefault((kind, label), name) == name else f"{label} [{name}]"
