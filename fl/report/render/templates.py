"""The Jinja environment, the packaged files and the Content Security Policy that all HTML pages share."""

from __future__ import annotations

import base64
import datetime
import hashlib
import re
from importlib import resources

import jinja2
from markupsafe import Markup, escape

from fl import __version__
from fl.report import advice, formatting

SHARED_TEMPLATES = ("parts.html", "result.html", "analysis.html", "evidence.html")
"""The macros that other packages' templates can import."""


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
        "caption": str,  # the dashboard replaces it
    }
    environment.globals |= {"metric": formatting.metric, "plural": formatting.plural, "slug": _slug}
    return environment


def policy(script: str, style: str) -> str:
    """Return a Content Security Policy that allows only this inline script and style, and no external resources."""
    return f"default-src 'none'; script-src {_digest(script)}; style-src {_digest(style)}; base-uri 'none'"


def asset(name: str, package: str = "fl.report") -> str:
    """Read a package data file."""
    return (resources.files(package) / name).read_text(encoding="utf-8")


def page_variables(more_style: str = "", *, has_script: bool = True) -> dict[str, object]:
    """Return the arguments of the macros ``head`` and ``foot``. ``more_style`` must be packaged text, not run data."""
    script, style = asset("page.js") if has_script else "", asset("page.css") + more_style
    return {
        "script": Markup(script),  # noqa: S704
        "style": Markup(style),  # noqa: S704
        "policy": policy(script, style),
        "generated": datetime.datetime.now(datetime.UTC),
        "version": __version__,
    }


def _prose(text: str) -> Markup:
    """Convert a docstring to HTML, with text in double backticks as code."""
    return Markup(re.sub(r"``(.+?)``", r"<code>\1</code>", str(escape(" ".join(text.split())))))  # noqa: S704


def _slug(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def _digest(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
