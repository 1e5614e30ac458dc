"""The methods paragraph of a paper, from a result and the settings that are stored with it."""

from __future__ import annotations

from collections.abc import Iterator

from fl.report.analysis.labels import Names, Row, parts, title
from fl.report.analysis.sentences import joined, listed, option_sentences
from fl.system.text import counted


def methods(found: Row) -> str:
    """Return the paragraph; empty if the result was stored without its settings."""
    if "fedfleet" not in found:
        return ""
    analyses = parts(found)
    seen = "only totals over all sites, by secure aggregation" if found["secure"] else "each site's sums"
    if found["secure"] and any("site_estimates" in part["tables"] for part in analyses.values()):
        seen += ", except for the estimates by site"
    sentences = [
        f"Data at {counted(len(found['sites']), 'site')} were analysed with fedfleet {found['fedfleet']}, "
        f"without pooling the records: the coordinating centre received {seen}."
    ]
    if found["without"]:
        sentences.append(f"{counted(len(found['without']), 'further site')} could not take part.")
    criteria = {name: listed(part["task"].get("filter")) for name, part in analyses.items()}
    shared = [it for it in next(iter(criteria.values())) if all(it in own for own in criteria.values())]
    sentences += [f"Rows were included if {joined(shared)}."] if shared else []
    for name, part in analyses.items():
        sentences += _analysis(part)
        if own := [it for it in criteria[name] if it not in shared]:
            sentences.append(f"This analysis was restricted to rows with {joined(own)}.")
        if part["rows_dropped"]:
            sentences.append(f"The analysis excluded {counted(part['rows_dropped'], 'row')} with a missing value.")
    rows = [row for part in analyses.values() for table in part["tables"].values() for row in table]
    if any(row.get("lower") is not None for row in rows):
        sentences.append(f"Confidence intervals are at the {100 * found['confidence']:g} % level.")
    if any(row.get("p_value") is not None for row in rows):
        sentences.append("P-values are two-sided and were not adjusted for multiple comparisons.")
    if found.get("privacy"):
        sentences.append(f"The results include noise for differential privacy: {found['privacy']}.")
    elif found["min_cell"] > 1:
        sentences.append(f"The minimum cell size for disclosure control was {found['min_cell']}.")
    return " ".join(sentences)


def _analysis(found: Row) -> Iterator[str]:
    names, tables = Names(found), found["tables"]
    is_fitted = {
        row["subgroup"]: row.get("rows") is not None for row in tables.get("subgroups", ()) if row.get("subgroup")
    }
    task: Row = {
        **names.task,
        "subgroups": [name for name in is_fitted if is_fitted[name]],
        "not_estimable": [name for name in is_fitted if not is_fitted[name]],
    }
    size, by = f"(n = {found['rows']:,})", f" by {names.column(str(task['by']))}" if task.get("by") else ""
    if ":" in task["name"] or not tables.keys() & {"characteristics", "survival", "coefficients"}:
        yield f"{title(found)} {size} was computed with the task {task['name']}."
        return
    if "characteristics" in tables:
        yield (
            f"Characteristics {size} were summarised{by} as counts and percentages, or as means, standard deviations "
            f"and quartiles{', and compared by standardised mean differences' if by else ''}."
        )
    elif "survival" in tables:
        unit = f"in {given} " if (given := names.given("units").get(task["time"])) else ""
        yield (
            f"The time to {names.column(task['event'])} {size} was estimated{by} with the Kaplan-Meier method, with "
            f"times {unit}rounded up to multiples of {task['step']:.10g} and censored at {task['until']:.10g}."
        )
        if not found.get("privacy"):
            tested = ", and groups were compared with the log-rank test" * ("tests" in tables)
            variance = "Greenwood's variance"
            if found["summary"].get("robust"):
                variance = "the infinitesimal jackknife variance"
            yield f"Intervals used {variance} on the log-log scale{tested}."
            if found["summary"].get("robust"):
                yield f"Variances were robust{_clustering(found)}."
    else:
        yield from _regression(found, size)
    yield from option_sentences(task, lambda value: joined(map(names.term, listed(value))))


def _regression(found: Row, size: str) -> Iterator[str]:
    names, task = Names(found), found["task"]
    terms = joined(map(names.column, task.get("columns", ()))) or "an intercept only"
    terms = f"the formula {task['formula']}" if task.get("formula") else terms
    yield f"{title({**found, 'labels': {'columns': names.given('columns')}})} {size} was fitted with {terms}."
    if found["ratio"] == "hazard ratio":
        yield f"Tied times were handled with {task.get('ties', 'efron').capitalize()}'s method."
    if task.get("robust") or found["summary"].get("robust"):
        yield f"Standard errors were sandwich estimates{_clustering(found)}."
    if not task.get("ridge"):
        yield "Intervals and tests of coefficients were of the Wald type."
    if "proportional_hazards" in found["tables"]:
        scale = "the logarithm of time" if task.get("ph_test") == "log" else "time"
        robust = ", with a robust variance" if found["summary"].get("robust") else ""
        yield f"Proportional hazards were checked with the Grambsch-Therneau score test against {scale}{robust}."


def _clustering(found: Row) -> str:
    if group := found["task"].get("group"):
        return f", clustered by {Names(found).column(group)}"
    return ", clustered by patient" if found["summary"].get("clusters") else ""
