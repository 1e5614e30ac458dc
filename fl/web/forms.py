"""Forms that do what their page showed, once. The dashboard and the console use this for every form that changes state.

**The page.** Its templates get the variable ``form_fields``, a ``HiddenFields``. Each form calls it with the state that
its text assumes, as labels and values for a person to read::

    <form method="post" action="/models/roll-back">{{ form_fields({"Model of the alias": alias.model}) }}

That renders the CSRF token, the state, the page's address and a random key. The key differs in each rendering, so code
that compares two renderings ignores ``input[name=form_key]``. Let one function build the state for the template and for
the route. Leave out what does not affect the action, because any difference refuses the form.

**The request.** ``Form.parse`` reads the fields. The application then takes these steps:

1. If ``Form.is_from_ended_session``, it keeps the input, and redirects to the sign-in page and from there to
   ``Form.page``. That page fills in its form again (``fl.web.drafts``). Nothing is sent without the user.
2. It checks the CSRF token and the role, and calls ``Form.check_complete``.
3. If it has an answer for this user and ``Form.identity``, it returns that answer (``fl.web.answers``). A copy that
   arrives during the first request waits for it. Failures are not stored, so that the user can try again.
4. Under the lock or in the transaction of the action, it calls ``Form.check`` with the current state, and then acts.
   For a ``StaleFormError`` it renders the macro ``stale`` of ``forms.html``, with the status 409.

The dashboard does this in ``server.web.forms``, and keeps answers and drafts in its store. An application without a
store uses ``MemoryAnswers`` and ``MemoryDrafts``::

    async def act() -> Response:
        await run_in_threadpool(decide, form)  # calls form.check(...) under its lock
        return RedirectResponse(form.page, 303)

    response = await answers.once(session.name, form, act)

The forms that open and close a session do not use this module. ``forms.js`` shows that a form is being sent; the
form's attribute ``data-working`` replaces the default text.
"""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import json
import re
import secrets
from collections.abc import Iterable, Mapping

from markupsafe import Markup

from fl.errors import BusyError, InputError

CSRF = "csrf"
KEY = "form_key"
SHOWN = "form_shown"
PAGE = "form_page"
OWN_FIELDS = (CSRF, KEY, SHOWN, PAGE)

State = Mapping[str, object]
"""What a form assumes, by label. Values are compared and shown as text."""

_VALID_KEY = re.compile(r"[A-Za-z0-9_-]{32,64}")
_LOCAL_ADDRESS = re.compile(r"/(?!/)[!-\[\]-~]{0,499}")
_HIDDEN = Markup('<input type="hidden" name="{}" value="{}">')


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """One difference between a page and the current state."""

    label: str
    shown: str
    current: str


class StaleFormError(BusyError):
    """The state has changed since the form's page was rendered; ``changes`` has the differences."""

    def __init__(self, changes: Iterable[Change]) -> None:
        self.changes = tuple(changes)
        details = "; ".join(f"{one.label} was {one.shown}, and is {one.current}" for one in self.changes)
        super().__init__(f"the page was out of date, so nothing was done: {details}", hint="open the page again")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HiddenFields:
    """Renders the hidden fields of the forms on one page."""

    csrf: str = dataclasses.field(repr=False)
    page: str
    """The path and query of the page. In the response to a form, it is that form's ``Form.page``."""

    def __call__(self, state: State | None = None) -> Markup:
        """Render the fields of a form that assumes ``state``."""
        fields = {
            CSRF: self.csrf,
            KEY: secrets.token_urlsafe(32),
            SHOWN: json.dumps(_as_text(state or {})),
            PAGE: self.page,
        }
        return Markup("").join(_HIDDEN.format(name, value) for name, value in fields.items())


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Form:
    """A submitted form."""

    action: str
    """The path that it was sent to."""
    page: str
    """The path and query of its page; always an address of this application."""
    entered: tuple[tuple[str, str], ...] = dataclasses.field(repr=False)
    """The names and values of its other fields, in their order."""
    shown: str
    """The state that its page showed, as JSON."""
    key: str = dataclasses.field(repr=False)
    csrf: str = dataclasses.field(repr=False)

    @classmethod
    def parse(cls, action: str, fields: Iterable[tuple[str, str]]) -> Form:
        """Read a request's fields. Invalid ones are reported by ``check_complete``, after the user is known."""
        pairs = list(fields)
        values = dict(pairs)
        page = values.get(PAGE, "")
        return cls(
            action=action,
            page=page if _LOCAL_ADDRESS.fullmatch(page) else "/",
            entered=tuple(pair for pair in pairs if pair[0] not in OWN_FIELDS),
            shown=values.get(SHOWN, ""),
            key=values.get(KEY, ""),
            csrf=values.get(CSRF, ""),
        )

    @property
    def identity(self) -> str:
        """A secret that all copies of this request share. A form that was edited and sent again has another one."""
        request = json.dumps([self.key, self.action, self.shown, self.entered])
        return hashlib.sha256(request.encode()).hexdigest()

    def is_from_ended_session(self, session_csrf: str) -> bool:
        """Return whether another session than the current one rendered the form. Check the request's origin first.

        Args:
            session_csrf: The CSRF token of the current session; empty if there is none.
        """
        if not self.csrf or not _VALID_KEY.fullmatch(self.key):
            return False
        return not hmac.compare_digest(self.csrf.encode(), session_csrf.encode())

    def check_complete(self) -> None:
        """Require the fields of ``HiddenFields``.

        Raises:
            InputError: If one is missing or invalid.
        """
        if not _VALID_KEY.fullmatch(self.key):
            raise _incomplete(KEY)
        self._shown_state()

    def check(self, state: State) -> None:
        """Require that the page showed the current state.

        Raises:
            StaleFormError: If a value differs.
        """
        shown = self._shown_state()
        changes = [
            Change(label, shown.get(label, "not shown"), current)
            for label, current in _as_text(state).items()
            if shown.get(label) != current
        ]
        if changes:
            raise StaleFormError(changes)

    def _shown_state(self) -> dict[str, str]:
        try:
            state = json.loads(self.shown)
            json.dumps(state, ensure_ascii=False).encode()  # no page can show a lone surrogate
        except (ValueError, RecursionError):
            raise _incomplete(SHOWN) from None
        if not isinstance(state, dict):
            raise _incomplete(SHOWN)
        return _as_text(state)


def _as_text(state: State) -> dict[str, str]:
    texts = {}
    for label, value in state.items():
        text = "none" if value is None or value == "" else str(value)
        texts[label] = text.encode(errors="backslashreplace").decode()
    return texts


def _incomplete(field: str) -> InputError:
    return InputError(
        f"the form's field {field} is missing or invalid, so nothing was done",
        hint="open the page again, and send its form",
        code="incomplete_form",
    )
