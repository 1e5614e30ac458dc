"""Puts a user's input back into its form on a rendered page, so that no template needs code for that.

The form is the one with the same address and the same hidden values. It keeps its earlier key and state, so that it
still acts at most once, and is refused if the state has changed since the user typed the input.
"""

from __future__ import annotations

import dataclasses
import functools
import urllib.parse
from html.parser import HTMLParser

import jinja2
from markupsafe import Markup, escape

from fl.web import forms, layout
from fl.web.forms import Form


@dataclasses.dataclass(slots=True)
class _Element:
    """A start tag and its position in the page."""

    tag: str
    attributes: dict[str, str | None]
    start: int
    end: int
    field: str
    """The name of the field; for an option, that of its ``select``."""
    text: str = ""
    """The text after the start tag, up to the next tag."""
    text_end: int = 0

    def with_attribute(self, name: str, value: str | None) -> _Edit:
        """Return the edit that sets an attribute, or removes it if the value is ``None``."""
        attributes = {key: text or "" for key, text in self.attributes.items() if key != name}
        if value is not None:
            attributes[name] = value
        written = "".join(f' {key}="{escape(text)}"' for key, text in attributes.items())
        return _Edit(self.start, self.end, f"<{self.tag}{written}>")


@dataclasses.dataclass(frozen=True, slots=True, order=True)
class _Edit:
    start: int
    end: int
    html: str


@dataclasses.dataclass(slots=True)
class _PageForm:
    element: _Element
    enclosing_details: list[_Element]
    controls: list[_Element] = dataclasses.field(default_factory=list)


class _Page(HTMLParser):
    """Finds a page's forms, and the start of its main content."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.forms: list[_PageForm] = []
        self.content_start = 0
        self._line_starts = [0, *(index + 1 for index, letter in enumerate(html) if letter == "\n")]
        self._details: list[_Element] = []
        self._form: _PageForm | None = None
        self._latest: _Element | None = None
        self._select = ""
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        start = self._position()
        end = start + len(self.get_starttag_text() or "")
        field = self._select if tag == "option" else attributes.get("name") or ""
        element = _Element(tag, attributes, start, end, field)
        self._latest = element
        if tag == "main":
            self.content_start = end
        elif tag == "details":
            self._details.append(element)
        elif tag == "select":
            self._select = field
        elif tag == "form":
            self._form = _PageForm(element, list(self._details))
            self.forms.append(self._form)
        elif self._form is not None and tag in ("input", "textarea", "option", "button"):
            self._form.controls.append(element)

    def handle_data(self, data: str) -> None:
        if self._latest is not None:
            self._latest.text += data

    def handle_endtag(self, tag: str) -> None:
        if self._latest is not None:
            self._latest.text_end = self._position()
        self._latest = None
        if tag == "details":
            self._details.pop()
        elif tag == "select":
            self._select = ""
        elif tag == "form":
            self._form = None

    def _position(self) -> int:
        line, column = self.getpos()
        return self._line_starts[line - 1] + column


def with_input(html: str, form: Form) -> str:
    """Return the page with a notice and the input. If the page no longer has the form, the notice lists the input."""
    page = _Page(html)
    target = next((candidate for candidate in page.forms if _is_same(candidate, form)), None)
    edits = [_Edit(page.content_start, page.content_start, _notice(form, has_form=target is not None))]
    if target is not None:
        edits += [details.with_attribute("open", "") for details in target.enclosing_details]
        edits += filter(None, (_fill(control, form) for control in target.controls))
    for edit in sorted(edits, reverse=True):
        html = html[: edit.start] + edit.html + html[edit.end :]
    return html


def _is_same(candidate: _PageForm, form: Form) -> bool:
    addresses = [candidate.element.attributes.get("action")]
    addresses += [control.attributes.get("formaction") for control in candidate.controls]
    if form.action not in (urllib.parse.unquote(address) for address in addresses if address):
        return False
    hidden = [control for control in candidate.controls if control.attributes.get("type") == "hidden"]
    entered = [(name, value.splitlines()) for name, value in form.entered]  # a browser changes line endings
    return all(
        (control.field, (control.attributes.get("value") or "").splitlines()) in entered
        for control in hidden
        if control.field not in forms.OWN_FIELDS
    )


def _fill(control: _Element, form: Form) -> _Edit | None:
    kind = control.attributes.get("type")
    if control.field in (forms.KEY, forms.SHOWN):
        return control.with_attribute("value", form.key if control.field == forms.KEY else form.shown)
    if not control.field or control.tag == "button" or kind in ("hidden", "password", "file"):
        return None
    values = [value for name, value in form.entered if name == control.field]
    if control.tag == "option":
        is_chosen = control.attributes.get("value", control.text.strip()) in values
        return control.with_attribute("selected", "" if is_chosen else None)
    if kind in ("checkbox", "radio"):
        is_chosen = control.attributes.get("value", "on") in values
        return control.with_attribute("checked", "" if is_chosen else None)
    if not values:
        return None
    if control.tag == "textarea":
        return _Edit(control.end, control.text_end, f"\n{escape(values[0])}")  # a browser drops the first line break
    return control.with_attribute("value", values[0])


def _notice(form: Form, *, has_form: bool) -> str:
    notice: Markup = vars(_macros().module)["restored"](form, has_form)
    return str(notice)


@functools.cache
def _macros() -> jinja2.Template:
    return layout.add_layout(jinja2.Environment(autoescape=True)).get_template("forms.html")
