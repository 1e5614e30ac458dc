"""What every form of the dashboard and the console must do. An application's test lists a ``Case`` for each form.

``uncovered`` compares that list with the application's routes, so that a new form fails until it has a case.
"""

import dataclasses
import itertools
import json
import typing
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from fastapi.routing import iter_route_contexts

from tests.support.forms import HTML, differences, form_in, open_form, target_of

SESSION_FORMS = {"/sign-in", "/sign-out"}


class Application(typing.Protocol):
    """An application in a state in which all its forms are offered, with one signed-in user."""

    browser: typing.Any
    """That user's HTTP client, which follows no redirects."""

    def changes(self) -> list[str]:
        """Return the names of all changes so far, oldest first, such as the actions of an audit log."""

    def end_session(self) -> None:
        """Let the session expire."""

    def sign_in(self) -> None:
        """Sign the browser in again."""


@dataclasses.dataclass(frozen=True)
class Case:
    """One use of a form."""

    page: str
    action: str
    changes: str
    """The names of the changes that it makes, separated by spaces."""
    typed: Mapping = dataclasses.field(default_factory=dict)
    hidden: Mapping = dataclasses.field(default_factory=dict)
    """Selects the form, if the page has several with this address."""
    button: Mapping = dataclasses.field(default_factory=dict)
    """The name and value of the button that sends it."""
    has_state: bool = True
    """Whether the page assumes anything that the action itself does not check."""

    def __str__(self):
        return self.action

    def open(self, application):
        form = open_form(application.browser, self.page, self.action, **self.hidden)
        return form.filled(**self.typed, **self.button)


def uncovered(app, cases, *, other_prefixes=()):
    """Return the addresses that accept a form and have no case. Each value of a ``Literal`` in a path counts."""
    routes = [route for route in iter_route_contexts(app.routes) if "POST" in route.methods]
    covered = set()
    for case in cases:
        route = next(route for route in routes if route.path_regex.match(case.action))
        values = route.path_regex.match(case.action).groupdict()
        covered.add(_with_values(route.path, {name: values[name] for name in _choices(route)}))
    addresses = set()
    for route in routes:
        choices = _choices(route)
        for values in itertools.product(*choices.values()):
            addresses.add(_with_values(route.path, dict(zip(choices, values, strict=True))))
    return {address for address in addresses - covered - SESSION_FORMS if not address.startswith(other_prefixes)}


def _choices(route):
    hints = typing.get_type_hints(route.endpoint)
    names = [name for name in route.param_convertors if typing.get_origin(hints.get(name)) is typing.Literal]
    return {name: typing.get_args(hints[name]) for name in names}


def _with_values(path, values):
    for name, value in values.items():
        path = path.replace(f"{{{name}}}", value)
    return path


def check(application, case):
    """Check that a form does nothing if it is incomplete, stale or without a session, and otherwise acts once."""
    form = case.open(application)
    before = application.changes()
    _check_incomplete(application, form)
    _check_stale(application, case, form)
    restored = _check_ended_session(application, case, form)
    assert application.changes() == before

    with ThreadPoolExecutor(2) as pool:
        answers = list(pool.map(restored.send, [application.browser] * 2))
    answers.append(restored.send(application.browser))
    assert answers[0].status_code in (200, 303), answers[0].text
    assert len({(answer.status_code, answer.headers.get("location"), answer.text) for answer in answers}) == 1
    assert application.changes() == [*before, *case.changes.split()]


def _check_incomplete(application, form):
    assert form.filled(csrf=[]).send(application.browser).status_code == 403
    for field in ("form_key", "form_shown"):
        refusal = form.filled(**{field: []}).send(application.browser)
        assert refusal.status_code in (400, 422)
        assert field in refusal.text


def _check_stale(application, case, form):
    assert bool(form.shown) == case.has_state
    for label, current in form.shown.items():
        shown = json.dumps(form.shown | {label: "<b>earlier</b>"})
        refusal = form.filled(form_shown=shown).send(application.browser)
        assert refusal.status_code == 409, refusal.text
        assert differences(refusal.text) == {label: ("<b>earlier</b>", current)}
        assert "<b>earlier" not in refusal.text


def _check_ended_session(application, case, form):
    """Return the form that the user finds after signing in again."""
    application.end_session()
    page = target_of(form.send(application.browser))
    assert page == case.page
    application.sign_in()
    text = application.browser.get(page, headers=HTML).text
    restored = form_in(text, case.action, **case.hidden).filled(**case.button)
    assert "The form below is as you left it" in text
    assert restored["csrf"] != form["csrf"]
    assert restored.filled(csrf=form["csrf"]) == form
    return restored
