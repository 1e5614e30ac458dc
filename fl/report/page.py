"""Render a run report as a self-contained HTML page that makes no network requests.

Everything from a site or a run file is untrusted text. The template escapes it, JSON data for the script is escaped so
that it cannot close its element, and a Content Security Policy allows only the page's own script and style, by hash.
"""

from __future__ import annotations

import base64
import datetime
import functools
import hashlib
import re
from importlib import resources

import jinja2
from markupsafe import Markup, escape

from fl import __version__
from fl.report import advice, analysis_charts, analysis_tables, diagnostics, formatting, timeline, view
from fl.report.facts import Facts

MAX_REASONS = 100
"""Maximum number of rows in the table of missing replies."""

SHARED_TEMPLATES = ("parts.html", "result.html", "analysis.html")
"""The macros that other packages' templates can import."""

ANALYSIS_SETTINGS = ("run", "task", "analysis", "holdout", "round", "secagg", "privacy", "simulation")
"""The tables of a run file that apply to an analysis."""


def render(facts: Facts) -> str:
    """Return the page, which is at most a few MB for any number of rounds and sites."""
    script, style = asset("page.js"), asset("page.css")
    is_analysis = facts.summary.sums is not None
    html = _template("analysis_page.html" if is_analysis else "page.html").render(
        facts=facts,
        run=facts.run,
        condition=facts.condition,
        script=Markup(script),  # noqa: S704  # packaged files, not run data
        style=Markup(style),  # noqa: S704
        policy=policy(script, style),
        generated=datetime.datetime.now(datetime.UTC),
        version=__version__,
        concerns=advice.concerns(facts),
        **(_analysis_variables(facts) if is_analysis else _training_variables(facts)),
    )
    return html.lstrip()  # the macro definitions leave blank lines


def _analysis_variables(facts: Facts) -> dict[str, object]:
    tables = [table for table in view.config_tables(facts) if table[0] in ANALYSIS_SETTINGS]
    return {"found": facts.result, "config_tables": tables}


def _training_variables(facts: Facts) -> dict[str, object]:
    timelines = timeline.timelines(facts)
    sites = view.sites_shown(facts)
    return {
        "progress": formatting.progress(facts.run.rounds_committed, facts.run.rounds_planned),
        "tiles": view.tiles(facts),
        "curves": view.curves(facts),
        "panels": diagnostics.panels(facts.summary.tables, facts.config),
        "round_charts": view.round_charts(facts),
        "sites": [(site, view.strip(site, facts.rounds)) for site in sites],
        "site_metrics": view.site_metrics(sites),
        "outcomes": view.outcomes_seen(facts),
        "letters": view.TOOLTIPS,
        "strip_width": view.rounds_per_cell(len(facts.rounds)),
        "reasons": facts.reasons[:MAX_REASONS],
        "timelines": timelines,
        "round_table": view.round_table(facts),
        "config_tables": view.app_config_tables(facts) if facts.run.app else view.config_tables(facts),
        "left_out": truncation_notes(facts, len(timelines)),
    }


def truncation_notes(facts: Facts, num_timelines: int) -> dict[str, str]:
    """Return a note for each section of the page that is truncated."""
    found = {}
    num_rounds, num_sites = len(facts.rounds), len(facts.sites)
    if num_timelines < num_rounds:
        found["timelines"] = (
            f"Showing the latest {formatting.count(num_timelines)} of {formatting.count(num_rounds)} rounds."
        )
    if num_rounds > view.MAX_ROUNDS:
        found["rounds"] = (
            f"Showing the latest {formatting.count(view.MAX_ROUNDS)} of {formatting.count(num_rounds)} rounds."
        )
    if num_sites > view.MAX_SITES:
        found["sites"] = (
            f"Showing the {formatting.count(view.MAX_SITES)} of {formatting.count(num_sites)} sites "
            "with the most problems."
        )
    if len(facts.reasons) > MAX_REASONS:
        found["reasons"] = (
            f"Showing the {MAX_REASONS} most frequent of {formatting.count(len(facts.reasons))} different reasons."
        )
    metrics = view.metric_names(facts.rounds)
    if len(metrics) > view.MAX_METRICS:
        found["metrics"] = f"Showing the first {view.MAX_METRICS} of {len(metrics)} metrics."
    return found


def environment(package: str = "fl.report") -> jinja2.Environment:
    """Create the Jinja environment for a package's templates, which can also import ``SHARED_TEMPLATES``."""
    environment = jinja2.Environment(
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        loader=jinja2.FunctionLoader(lambda name: asset(name, "fl.report" if name in SHARED_TEMPLATES else package)),
    )
    environment.filters |= {
        "seconds": formatting.seconds,
        "size": formatting.size,
        "count": formatting.count,
        "energy": formatting.energy,
        "moment": formatting.moment,
        "names": formatting.names,
        "advice": advice.advice,
        "prose": _prose,
    }
    environment.globals |= {"metric": formatting.metric, "plural": formatting.plural, "slug": _slug}
    environment.globals |= {"analysis_format": analysis_tables, "analysis_charts": analysis_charts}
    return environment


def policy(script: str, style: str) -> str:
    """Return a Content Security Policy that allows only this inline script and style, and no external resources."""
    return f"default-src 'none'; script-src {_digest(script)}; style-src {_digest(style)}; base-uri 'none'"


def asset(name: str, package: str = "fl.report") -> str:
    """Read a package data file."""
    return (resources.files(package) / name).read_text(encoding="utf-8")


@functools.cache
def _template(name: str) -> jinja2.Template:
    return environment().get_template(name)


def _prose(text: str) -> Markup:
    """Convert a docstring to HTML, with text in double backticks as code."""
    return Markup(re.sub(r"``(.+?)``", r"<code>\1</code>", str(escape(" ".join(text.split())))))  # noqa: S704


def _slug(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def _digest(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
