"""Render a run report as a self-contained HTML page that makes no network requests.

Everything from a site or a run file is untrusted text. The template escapes it, JSON data for the script is escaped so
that it cannot close its element, and a Content Security Policy allows only the page's own script and style, by hash.
"""

from __future__ import annotations

import functools
from typing import Any

import jinja2

from fl.report import advice, data, diagnostics, formatting, pooled_values, result
from fl.report.analysis import analysis_charts, analysis_tables, labels, methods
from fl.report.evidence import figures as evidence_figures
from fl.report.evidence import tables as evidence_tables
from fl.report.facts import Facts
from fl.report.kinds import RESULT_FORMATS, model_labels
from fl.report.render import templates, timeline, view
from fl.report.render.templates import asset as asset

MAX_REASONS = 100
"""Maximum number of rows in the table of missing replies."""

ANALYSIS_SETTINGS = ("run", "task", "analysis", "labels", "holdout", "round", "secagg", "privacy", "simulation")
"""The tables of a run file that apply to an analysis."""


def render(facts: Facts) -> str:
    """Return the page, which is at most a few MB for any number of rounds and sites."""
    kind = facts.kind
    return render_template(
        RESULT_FORMATS[kind].template if kind.has_result else "page.html",
        more_style=data.STYLE if kind.is_query else "",
        facts=facts,
        run=facts.run,
        condition=facts.condition,
        concerns=advice.concerns(facts),
        **(_result_variables(facts) if kind.has_result else _training_variables(facts)),
    )


def _result_variables(facts: Facts) -> dict[str, Any]:
    tables = [table for table in view.config_tables(facts) if table[0] in (*ANALYSIS_SETTINGS, facts.kind.table)]
    return {"kind": facts.kind, "found": facts.result, "labels": model_labels(facts.config), "config_tables": tables}


def _training_variables(facts: Facts) -> dict[str, Any]:
    timelines = timeline.timelines(facts)
    sites = view.sites_shown(facts)
    return {
        "progress": formatting.progress(facts.run.rounds_committed, facts.run.rounds_planned),
        "tiles": view.tiles(facts),
        "curves": view.curves(facts),
        "panels": diagnostics.panels(facts.summary.other_tables(), facts.config),
        "round_charts": view.round_charts(facts),
        "sites": [(site, view.strip(site, facts.rounds)) for site in sites],
        "site_metrics": view.site_metrics(sites),
        "outcomes": view.outcomes_seen(facts),
        "letters": view.TOOLTIPS,
        "strip_width": view.rounds_per_cell(len(facts.rounds)),
        "reasons": facts.reasons[:MAX_REASONS],
        "timelines": timelines,
        "pooled_table": pooled_values.table(facts.pooled),
        "round_table": view.round_table(facts),
        "config_tables": view.app_config_tables(facts) if facts.run.app else view.config_tables(facts),
        "left_out": truncation_notes(facts, len(timelines)),
    }


def truncation_notes(facts: Facts, num_timelines: int) -> dict[str, str]:
    """Return a note for each section of the page that is truncated."""
    sections = {
        "timelines": (num_timelines, len(facts.rounds), "Showing the latest {} of {} rounds."),
        "rounds": (view.MAX_ROUNDS, len(facts.rounds), "Showing the latest {} of {} rounds."),
        "sites": (view.MAX_SITES, len(facts.sites), "Showing the {} of {} sites with the most problems."),
        "reasons": (MAX_REASONS, len(facts.reasons), "Showing the {} most frequent of {} different reasons."),
        "metrics": (view.MAX_METRICS, len(view.metric_names(facts.rounds)), "Showing the first {} of {} metrics."),
    }
    return {
        section: note.format(formatting.count(shown), formatting.count(total))
        for section, (shown, total, note) in sections.items()
        if shown < total
    }


def environment(package: str = "fl.report") -> jinja2.Environment:
    """Create the Jinja environment for a package's templates, with the globals that the shared macros need."""
    environment = templates.environment(package)
    environment.globals |= {"analysis_format": analysis_tables, "analysis_charts": analysis_charts}
    environment.globals |= {"analysis_labels": labels, "analysis_methods": methods.methods}
    environment.globals |= {"data_format": data, "result_format": result}
    environment.globals |= {"evidence_tables": evidence_tables, "evidence_figures": evidence_figures}
    return environment


def render_template(name: str, package: str = "fl.report", /, more_style: str = "", **variables: Any) -> str:
    """Render a page. Another package's ``page.css`` follows that of this one."""
    shared = templates.page_variables(more_style if package == "fl.report" else asset("page.css", package))
    return _template(name, package).render(shared, **variables).lstrip()  # the macro definitions leave blank lines


@functools.cache
def _template(name: str, package: str) -> jinja2.Template:
    return environment(package).get_template(name)
