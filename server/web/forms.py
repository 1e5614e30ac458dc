"""The dashboard's use of ``fl.web.forms``: authenticates a form, and applies it once.

A route declares its form with the role that it needs, and makes its change in ``apply``::

    @router.post("/runs/{name}/stop")
    def stop_run(request: Request, form: OperatorForm, name: str) -> Response:
        def stop() -> Response:
            context_of(request).actions.runs.stop(form.current.actor, name)
            return redirect_with_message(f"/runs/{name}", "The run is asked to stop.")

        return form.apply(stop, state=lambda session: run_state(find_run(session, name, form.current.visible)))

Its template passes the same state, to ``form_fields(state)`` or to ``act(path, verb, words, state=state)``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Annotated

from fastapi import Depends, Request
from fastapi.responses import Response

from fl.web.answers import Answer
from fl.web.forms import Form, State
from server.actions.idempotency import Idempotency
from server.api.auth import CurrentUser, check_csrf, current_user
from server.api.context import Context, context_of
from server.settings.access import Role
from server.store.database import Session


@dataclasses.dataclass(frozen=True, slots=True)
class UserForm:
    """A complete form of a user who may send it."""

    current: CurrentUser
    sent: Form
    context: Context

    @property
    def idempotency(self) -> Idempotency:
        """The request's key, for an action that is too slow for ``apply`` and stores the key itself."""
        return Idempotency.of(f"form-{self.sent.identity}", {"action": self.sent.action})

    def apply(self, act: Callable[[], Response], *, state: Callable[[Session], State] | None = None) -> Response:
        """Check the state, act and keep the answer in one write transaction, or return the first request's answer.

        Args:
            act: Makes the change. It must raise on a failure, so that nothing is committed or kept.
            state: Reads what the form's page assumed; ``None`` if it assumed nothing.

        Raises:
            StaleFormError: If the page showed another state.
        """

        def answer(session: Session) -> str:
            if state is not None:
                self.sent.check(state(session))
            return Answer.of(act()).to_json()

        stored = self.idempotency.answer_once(self.context.store, self.current.name, answer)
        return Answer.from_json(stored).response()


async def read_form(request: Request) -> Form:
    """Parse a request's form, and leave it in ``request.state.form`` for the page that answers it."""
    fields = await request.form()
    texts = [(name, value) for name, value in fields.multi_items() if isinstance(value, str)]
    form = Form.parse(request.scope["path"], texts)
    request.state.form = form
    return form


def _needs(role: Role, *, manages_sites: bool = False) -> Callable[[Request, Form], UserForm]:
    def authenticate(request: Request, sent: Annotated[Form, Depends(read_form)]) -> UserForm:
        current = current_user(request)
        current.check("operator" if current.is_anonymous else "viewer")
        check_csrf(request, current, sent.csrf)
        current.check(role)
        if manages_sites:
            current.check_sites()
        sent.check_complete()
        return UserForm(current, sent, context_of(request))

    return authenticate


ViewerForm = Annotated[UserForm, Depends(_needs("viewer"))]
OperatorForm = Annotated[UserForm, Depends(_needs("operator"))]
SiteOperatorForm = Annotated[UserForm, Depends(_needs("operator", manages_sites=True))]
AdminForm = Annotated[UserForm, Depends(_needs("admin"))]
