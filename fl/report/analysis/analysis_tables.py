"""Format the result of an analysis as tables and sentences, for the terminal, the report and the dashboard.

The functions take the content of ``measured.json``. A custom analysis may return any tables, so a table is only
formatted as one of the built-in kinds if it has that kind's columns.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeGuard

from rich.cells import cell_len, chop_cells

from fl import console
from fl.config.names import printable
from fl.config.task_specs import analysis_spec
from fl.report import data, formatting, result
from fl.report.analysis import labels, table_one
from fl.report.formatting import p_value
from fl.system.text import counted

Row = Mapping[str, Any]

COLUMNS = {
    "coefficients": ("term", "coefficient", "std_error", "statistic", "p_value", "lower", "upper"),
    "survival": ("group", "time", "at_risk", "events", "censored", "survival", "lower", "upper"),
    "groups": ("group", "rows", "events", "median", "median_lower", "median_upper"),
    "importance": ("column", "gain_share", "splits"),
}
"""The columns of the built-in tables: a label, and then numbers."""

RATIO_COLUMNS = ("ratio", "ratio_lower", "ratio_upper")
INTERCEPT = "(Intercept)"

MAX_TEXT_ROWS = 40
"""Maximum number of rows of a table in the terminal, except for coefficients."""

MAX_HTML_ROWS = 1000
"""Maximum number of rows of a table in HTML, except for coefficients."""

ABRIDGED_SURVIVAL_ROWS = 12
"""The number of rows per group in an abridged survival table."""

MAX_DIGITS = 14
GAP = "  "

LABELS = {
    "adjusted_r_squared": "adjusted R-squared",
    "aic": "AIC",
    "bic": "BIC",
    "c_index": "C-index",
    "chi_squared": "chi-squared",
    "df_denominator": "denominator df",
    "df_null": "null df",
    "df_residual": "residual df",
    "f_statistic": "F",
    "log_likelihood": "log-likelihood",
    "p_value": "p",
    "proportional_hazards": "test of proportional hazards",
    "r_squared": "R-squared",
    "robust": "robust errors",
    "survival_at": "survival at named times",
    "wald": "robust Wald chi-squared",
}


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a value of a result is a number."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def columns_of(rows: Sequence[Row]) -> list[str]:
    """Return the names of a table's columns."""
    return list(dict.fromkeys(key for row in rows for key in row))


def standard_rows(found: Row, name: str) -> Sequence[Row]:
    """Return the rows of a table if it is one of ``COLUMNS`` with the expected columns; otherwise none."""
    rows: Sequence[Row] = found["tables"].get(name, ())
    if name not in COLUMNS:
        return ()
    first, *numbers = COLUMNS[name]
    numbers += RATIO_COLUMNS if name == "coefficients" and found["ratio"] else ()
    keys = {first, *numbers}
    for row in rows:
        if row.keys() - {"note"} != keys or not all(row[key] is None or is_number(row[key]) for key in numbers):
            return ()
    return rows


def built_in_rows(found: Row, name: str) -> Sequence[Row]:
    """Return the rows of a table, unless a custom analysis made it, whose tables may have any columns."""
    rows: Sequence[Row] = found["tables"].get(name, ())
    return () if ":" in found.get("task", {}).get("name", ":") else rows


def subgroup_rows(found: Row) -> list[Row]:
    """Return the estimates in subgroups, with a heading above the levels of each column, which has the p-value."""
    rows = [row for row in built_in_rows(found, "subgroups") if row.get("note") != "reference"]
    has_terms, lines = len({row["term"] for row in rows}) > 1, list[Row]()
    for (term, column), grouped in itertools.groupby(rows, key=lambda row: (row["term"], row["subgroup"])):
        own, indent = list(grouped), table_one.INDENT * has_terms
        if column or has_terms:
            name, p = (indent + column, p_value(own[0]["p_interaction"])) if column else (term, "")
            lines.append({"term": name, "is_heading": True, "coefficient": None, "p": p})
        for row in own:
            name = f"{table_one.INDENT}{row['level']}" if column else "Overall"
            lines.append({**row, "term": indent + name, "p": ""})
    return lines


def significant(value: float | None, spread: float | None = None, digits: int = 4) -> str:
    """Format a number with ``digits`` significant digits, or with more to show two digits of ``spread``.

    Example:
        >>> significant(1.275006), significant(1.5e-9), significant(-2.5e9), significant(1_000_000.1234, spread=0.2)
        ('1.275', '1.500e-09', '-2.500e+09', '1000000.12')
    """
    if value is None:
        return formatting.NOTHING
    if not value or not math.isfinite(value):
        return f"{value + 0.0:g}"
    if spread and math.isfinite(spread):
        digits = min(max(digits, data.decimal_exponent(value) - data.decimal_exponent(spread) + 2), MAX_DIGITS)
    scientific = f"{value:.{digits - 1}e}"
    exponent = int(scientific.partition("e")[2])
    return f"{value:.{max(0, digits - 1 - exponent)}f}" if -4 <= exponent < max(6, digits) else scientific


def interval_heading(found: Row) -> str:
    """Return the heading of the confidence intervals, such as ``95 % CI``."""
    return f"{100 * found['confidence']:g} % CI"


def estimate(row: Row, *, as_ratio: bool) -> tuple[str, str]:
    """Format a term's coefficient or ratio, and its confidence interval; the latter is empty if there is none."""
    if row["coefficient"] is None:
        return str(row.get("note") or formatting.NOTHING), ""
    has_interval = row["lower"] is not None and row["upper"] is not None
    if not as_ratio:
        value, lower, upper = (significant(row[key], row["std_error"]) for key in ("coefficient", "lower", "upper"))
    else:
        # Near 1, a ratio needs as many digits as its coefficient needs decimals.
        relative = row["upper"] - row["lower"] if has_interval else 10 * abs(row["coefficient"])
        value, lower, upper = (
            _ratio(row[ratio], row[key], relative)
            for ratio, key in zip(RATIO_COLUMNS, ("coefficient", "lower", "upper"), strict=True)
        )
    return value, f"{lower} to {upper}" if has_interval else ""


def label(key: str) -> str:
    """Return the heading of a column or of a figure in the summary."""
    return LABELS.get(key) or key.replace("_", " ")


def cell(key: str, value: Any) -> str:
    """Format any value of a result."""
    if value is None:
        return formatting.NOTHING
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(cell(key, item) for item in value)
    if isinstance(value, dict):
        return ", ".join(f"{label(name)} {cell(name, item)}" for name, item in value.items())
    if not is_number(value):
        return str(value)
    if key.endswith("p_value"):
        return p_value(value)
    return f"{int(value):,}" if abs(value) < 1e15 and value == int(value) else f"{value:.6g}"


def time_text(value: float | None) -> str:
    """Format a time of a survival curve."""
    return formatting.NOTHING if value is None else f"{value:.10g}"


def tables(found: Row, max_rows: int = MAX_HTML_ROWS) -> list[console.Table]:
    """Format the tables that have rows, abridging the long ones."""
    formatted = []
    for name, rows in found["tables"].items():
        if not rows:
            continue
        if name in _WHOLE and built_in_rows(found, name):
            if layout := _WHOLE[name]:
                formatted.append(dataclasses.replace(layout(found, rows), name=name))
            continue
        is_standard = bool(standard_rows(found, name))
        if is_standard and name == "coefficients":
            formatted.append(_coefficients(found, rows))
            continue
        is_survival = is_standard and name == "survival"
        shown = (_abridge_survival(rows) if is_survival and len(rows) > max_rows else rows)[:max_rows]
        table = _BUILT_IN[name](found, shown) if is_standard else _generic(name, shown)
        note = f"{len(shown):,} of {len(rows):,} rows are shown" if len(shown) < len(rows) else ""
        formatted.append(dataclasses.replace(table, note=note))
    return formatted


def by_group(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Divide the rows of a survival table by group."""
    groups: dict[str, list[Row]] = {}
    for row in rows:
        groups.setdefault(str(row["group"]), []).append(row)
    return groups


def overview(found: Row) -> list[tuple[str, str]]:
    """Return the rows and sites of a result, its summary and its test metrics, as pairs of name and value."""
    # A private result counts all records or patients, also those with missing values.
    pairs = [(f"{found['protects']}s" if found.get("privacy") else "rows used", f"{found['rows']:,}")]
    if (dropped := found["rows_dropped"]) is not None:
        pairs.append(("rows dropped", f"{dropped:,} with a missing value" if dropped else "0"))
    if "parts" in found:  # each analysis of a study has its own rows, and all have the same sites
        pairs = []
    if "name" not in found:
        pairs.append(("sites", f"{len(found['sites']):,}: {formatting.names(found['sites'], 20)}"))
        excluded = data.excluded_by_reason(found).items()
        pairs += [("left out", f"{formatting.names(sites, 20)}: {reason}") for reason, sites in excluded]
    pairs += [(label(key), cell(key, value)) for key, value in found["summary"].items()]
    if evaluation := found.get("evaluation"):
        pairs.append(("test rows", f"{evaluation['rows']:,} held out"))
        pairs += [(f"test {name}", result.with_margin(name, evaluation)) for name in evaluation["metrics"]]
    return pairs


def notes(found: Row) -> list[str]:
    """Return the analysis's own notes, the causes of undefined test metrics, and what the centre saw."""
    lines = [str(note) for note in found["notes"]]
    lines += [f"Test {note}." for note in result.undefined_notes({"models": [found.get("evaluation") or {}]})]
    if evaluation := found.get("evaluation"):
        lines += [f"{note}." for note in result.margin_notes({"models": [evaluation]})]
    if "name" in found:  # the study has the other notes
        return lines
    sums = counted(found["sums"], "sum")
    if found["secure"] and any(built_in_rows(part, "site_estimates") for part in labels.parts(found).values()):
        lines.append(f"Computed from {sums} with secure aggregation, but estimates by site reveal a site's own sums.")
    elif found["secure"]:
        lines.append(f"Computed from {sums} with secure aggregation: the centre saw only totals over all sites.")
    else:
        lines.append(f"Computed from {sums} without secure aggregation: the centre saw each site's sums.")
    if guarantee := found.get("privacy"):
        lines.append(f"Differential privacy: the sites have spent {guarantee}. The tables include noise.")
    return lines


def as_text(found: Row, width: int) -> str:
    """Return a result as text of this width, without control characters."""
    found = labels.labelled(found)
    blocks = [_wrap(found["title"], width)]
    if "name" in found:
        blocks = [[*_wrap(f"{found['name']}: {found['title']}", width), "-" * min(width, 80)]]
    blocks += [[as_text(part, width)] for name, part in labels.parts(found).items() if name]
    for index, table in enumerate(tables(found, MAX_TEXT_ROWS)):
        if "name" in found and table.name == "survival" and "survival_at" in found["tables"]:
            continue
        lines = [*_wrap(label(table.name), width)] if index and label(table.name)[:-1] != table.columns[0] else []
        lines += text_table(table, width)
        if table.note:
            lines += _wrap(
                f"({table.note}; for all: fl run report DIR --format csv, or fl run export RUN --format csv)", width
            )
        blocks.append(lines)
    pairs = [(printable(name), value) for name, value in overview(found)]
    indent = min(max(cell_len(name) for name, _ in pairs), width // 2)
    blocks.append(
        [line for name, value in pairs for line in _wrap(value, width, _pad(name, indent) + GAP, indent + len(GAP))]
    )
    blocks.append([line for note in notes(found) for line in _wrap(note, width)])
    return "\n\n".join("\n".join(block) for block in blocks if block)


def text_table(table: console.Table, width: int) -> Iterator[str]:
    """Yield a table's lines. As in R, the columns that do not fit follow below, with the first column repeated."""
    rows = [[printable(text) for text in row] for row in (table.columns, *table.rows)]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    rest = sum(widths[1:]) + len(GAP) * (len(widths) - 1)
    widths[0] = min(widths[0], max(width - rest, width // 3, 2))  # longer labels are wrapped
    parts: list[list[int]] = [[]]
    for column in range(1, len(widths)):
        if parts[-1] and widths[0] + sum(widths[i] + len(GAP) for i in (*parts[-1], column)) > width:
            parts.append([])
            while table.columns[(parts[-1] or [column])[0]] in ("SE", "z", "t") and len(parts[-2]) > 1:
                parts[-1].insert(0, parts[-2].pop())  # a standard error stays with its coefficient and statistic
        parts[-1].append(column)
    for index, part in enumerate(parts):
        yield from [""] * bool(index)
        shown = []
        for row in rows:
            if index and all(row[i] in ("", formatting.NOTHING) for i in part):
                continue
            is_wrapped = table.is_text(0) and cell_len(row[0]) > widths[0]
            *above, first = chop_cells(row[0], widths[0]) if is_wrapped else [row[0]]
            shown += [[text, *[""] * len(row[1:])] for text in above]
            shown.append([_pad(first, widths[0], is_left=table.is_text(0)), *row[1:]])  # equally wide in all parts
        yield from dataclasses.replace(table, columns=[""] * len(widths), rows=shown).select([0, *part]).lines()


def side_by_side(results: Mapping[str, Row]) -> console.Table:
    """Return the estimates and the figures of several results, with one column for each, by its heading."""
    estimates: list[dict[str, str]] = []
    for whole in results.values():
        column = {}
        for name, found in labels.parts(whole).items():
            prefix = f"{name}: " if name else ""
            if rows := standard_rows(found, "coefficients"):
                column[f"{prefix}estimate"] = f"{found['ratio'] or 'coefficient'} ({interval_heading(found)})"
                for row in rows:
                    value, interval = estimate(row, as_ratio=bool(found["ratio"]))
                    column[f" {prefix}{row['term']}"] = value + (f" ({interval})" if interval else "")
            for row in standard_rows(found, "groups"):
                column[f"{prefix}median, {row['group']}"] = "{} ({})".format(*_median(row))
            column |= {prefix + key: value for key, value in overview(found) if name}
        estimates.append(column)
    figures = []
    for found in results.values():
        left_out = {"left out": formatting.names(list(found["without"]), 2)} if found["without"] else {}
        figures.append(dict(overview(found)) | {"sites": f"{len(found['sites']):,}"} | left_out)
    lines = [
        [key, *(column.get(key, formatting.NOTHING) for column in part)]
        for part in (estimates, figures)
        for key in columns_of(part)
    ]
    return console.Table(["result", *results], lines, name="results", text_columns=frozenset(range(len(results) + 1)))


def _coefficients(found: Row, rows: Sequence[Row]) -> console.Table:
    ratio, interval = found["ratio"], interval_heading(found)
    statistic = "z" if ratio else analysis_spec(found["analysis"]).statistic
    headings = [ratio, interval, "p", "coef", "SE", statistic] if ratio else ["coef", interval, "p", "SE", statistic]
    cells = []
    for row in rows:
        texts = [*estimate(row, as_ratio=bool(ratio)), "", *[""] * bool(ratio), "", ""]
        if ratio and row["coefficient"] is not None:
            texts[3] = estimate(row, as_ratio=False)[0]
        if row["std_error"] is not None:
            value = row["statistic"]
            texts[2], texts[-2] = p_value(row["p_value"]), significant(row["std_error"])
            texts[-1] = f"{value:.2f}" if value is not None and abs(value) < 1e5 else significant(value, digits=3)
        cells.append([f"{row['site']}, {row['term']}" if "site" in row else str(row["term"]), *texts])
    return _without_empty_columns("coefficients", ["term", *headings], cells)


def _survival(found: Row, rows: Sequence[Row]) -> console.Table:
    time = labels.Names(found).time() or "time"
    headings = ["group", time, "at risk", "events", "censored", "survival", interval_heading(found)]
    cells = [
        [
            str(row["group"]),
            time_text(row["time"]),
            *(_count(row[key]) if key in row else "" for key in ("at_risk", "events", "censored")),
            formatting.NOTHING if row["survival"] is None else f"{row['survival']:.3f}",
            "" if None in (row["lower"], row["upper"]) else f"{row['lower']:.3f} to {row['upper']:.3f}",
        ]
        for row in rows
    ]
    return _without_empty_columns("survival", headings, cells)


def _abridge_survival(rows: Sequence[Row]) -> list[Row]:
    """Keep evenly spaced rows of each group. Events and censorings are left out, because they would not add up."""
    groups = by_group(rows)
    most = max(2, min(ABRIDGED_SURVIVAL_ROWS, MAX_TEXT_ROWS // len(groups)))
    return [
        {key: value for key, value in group[index].items() if key not in ("events", "censored")}
        for group in groups.values()
        for index in sorted({round(i * (len(group) - 1) / (most - 1)) for i in range(most)})
    ]


def _groups(found: Row, rows: Sequence[Row]) -> console.Table:
    headings = ["group", "rows", "events", "median", interval_heading(found)]
    cells = []
    for row in rows:
        median, interval = _median(row)
        counts = _count(row["rows"]), _count(row["events"])
        cells.append([str(row["group"]), *counts, median, "" if found.get("privacy") else interval])
    return _without_empty_columns("groups", headings, cells)


def _median(row: Row) -> tuple[str, str]:
    if not row["rows"]:
        return formatting.NOTHING, formatting.NOTHING
    median, lower, upper = ("not reached" if row[key] is None else time_text(row[key]) for key in COLUMNS["groups"][3:])
    median = "≤" * (row.get("note") == "median is an upper bound") + median
    return median, lower if row["median_lower"] is None else f"{lower} to {upper}"


def _importance(found: Row, rows: Sequence[Row]) -> console.Table:
    cells = [[str(row["column"]), f"{100 * (row['gain_share'] or 0):.1f} %", cell("", row["splits"])] for row in rows]
    return _without_empty_columns("importance", ["column", "share of gain", "splits"], cells)


def _subgroups(found: Row, rows: Sequence[Row]) -> console.Table:
    first = "subgroup" + f" ({rows[0]['term']})" * (len({row["term"] for row in rows}) == 1)
    headings = [first, "rows", "events", found["ratio"] or "coef", interval_heading(found), "p for interaction"]
    has_events, cells = any(row.get("events") is not None for row in rows), []
    for row in subgroup_rows(found):
        texts = [_count(row.get("rows")), _count(row.get("events")) * has_events]
        texts += estimate(row, as_ratio=bool(found["ratio"]))
        cells.append([row["term"], *([""] * 4 if "is_heading" in row else texts), row["p"]])
    return _without_empty_columns("subgroups", headings, cells)


def _tests(found: Row, rows: Sequence[Row]) -> console.Table:
    keys = [key for key in columns_of(rows) if any(row.get(key) is not None for row in rows)]
    cells = [[significant(row[key]) if key == "statistic" else cell(key, row[key]) for key in keys] for row in rows]
    return _without_empty_columns("", [label(key) for key in keys], cells)


_WHOLE: Mapping[str, Callable[[Row, Sequence[Row]], console.Table] | None] = {
    "characteristics": table_one.table_one,
    "subgroups": _subgroups,
    "survival_at": _survival,
    **dict.fromkeys(("contrasts", "site_estimates"), _coefficients),
    **dict.fromkeys(("joint_tests", "heterogeneity", "proportional_hazards"), _tests),
    **dict.fromkeys(("covariance", "group_sizes")),
}
"""The layouts of built-in tables that are never abridged; ``None`` for those that are only exported."""

_BUILT_IN = {"survival": _survival, "groups": _groups, "importance": _importance}


def _generic(name: str, rows: Sequence[Row]) -> console.Table:
    keys = columns_of(rows) or [""]
    is_text = [any(row.get(key) is not None and not is_number(row[key]) for row in rows) for key in keys]
    cells = [[cell(key, row.get(key)) for key in keys] for row in rows]
    left = frozenset(i for i, text in enumerate(is_text) if text)
    return console.Table([label(key) for key in keys], cells, name=name, text_columns=left)


def _without_empty_columns(name: str, headings: Sequence[str], cells: Sequence[Sequence[str]]) -> console.Table:
    included = [i for i in range(len(headings)) if not i or any(row[i] for row in cells)]
    return console.Table(headings, cells, name=name, text_columns=frozenset({0})).select(included)


def _count(value: float | None) -> str:
    return formatting.NOTHING if value is None else f"{value:,.0f}"


def _ratio(value: float | None, coefficient: float | None, relative_spread: float) -> str:
    """Format an exponentiated coefficient, or its formula if a float cannot hold it or distinguish it from 1."""
    if value is None or value < 1e-307 or (0 < relative_spread < 1e-11 and abs(value - 1) < 1e-11):
        return f"exp({significant(coefficient, digits=3)})"
    return significant(value, value * relative_spread, digits=3)


def _pad(text: str, width: int, *, is_left: bool = True) -> str:
    spaces = " " * (width - cell_len(text))
    return text + spaces if is_left else spaces + text


def _wrap(text: str, width: int, prefix: str = "", indent: int = 0) -> list[str]:
    lines = textwrap.wrap(printable(text), max(width - indent, 1), break_long_words=False, break_on_hyphens=False)
    return [((" " * indent if i else prefix) + line).rstrip() for i, line in enumerate(lines or [""])]
