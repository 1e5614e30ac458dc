"""Shows a review as HTML, inside the console or as a page that can be printed and handed on."""

from __future__ import annotations

import datetime
import functools

import jinja2
from markupsafe import Markup

from edge.owner.approvals.review.model import ORIGINS, QUOTATION, Review
from edge.owner.approvals.study_code import visible
from fl import __version__
from fl.report.render import templates

_PACKAGE = "edge.owner.approvals.review"


def fragment(review: Review) -> Markup:
    """Return the sections with all counts, without inline script or style."""
    template = _environment().from_string('{% from "review.html" import review %}{{ review(sections) }}')
    return Markup(template.render(sections=review.sections))  # noqa: S704  # the template escapes


def style() -> str:
    """Return the CSS that a review needs in addition to that of reports."""
    return templates.asset("review.css", _PACKAGE)


def printable(review: Review, site_id: str) -> str:
    """Return a self-contained page. Its template never receives the exact counts."""
    css = templates.asset("page.css") + style()
    template = _environment().get_template("printable.html")
    html = template.render(
        sections=review.printable_sections,
        study=review.summary.id,
        state=review.summary.state,
        site=site_id,
        style=Markup(css),  # noqa: S704  # packaged text
        content_policy=templates.policy("", css),
        generated=datetime.datetime.now(datetime.UTC),
        version=__version__,
    )
    return html.lstrip()


@functools.cache
def _environment() -> jinja2.Environment:
    environment = templates.environment(_PACKAGE)
    environment.filters |= {"visible": visible, "split_at_quotations": QUOTATION.split}
    environment.globals["origins"] = ORIGINS
    return environment
