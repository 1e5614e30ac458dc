"""The ``Idempotency-Key`` header of the routes that submit a run.

The body field ``idempotency_key`` is equivalent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

from fastapi import Header, Request, Response
from pydantic import BaseModel, Field

from fl.errors import InputError
from server.actions.idempotency import AlreadySubmittedError, Idempotency
from server.api.context import context_of

KeyHeader = Annotated[
    str | None,
    Header(
        alias="Idempotency-Key",
        description="Up to 255 printable ASCII characters. Repeating a request with its key returns the same run.",
    ),
]
KeyField = Annotated[str | None, Field(description="The same as the header `Idempotency-Key`.")]


def submit_once(
    request: Request,
    response: Response,
    user: str,
    body: BaseModel,
    header: str | None,
    submit: Callable[..., str],
) -> str:
    """Call ``submit``, a method of ``RunActions``, unless the request is a repetition, and return the run's name.

    Raises:
        InputError: If the key is invalid, or was used for a different request.
    """
    # Defaults are omitted, so that a field that a later release adds does not change the digest.
    fields = body.model_dump(exclude_defaults=True)
    key = fields.pop("idempotency_key", None)
    if header is not None:
        if len(header) > 1 and header[0] == header[-1] == '"':  # the IETF draft's form, a structured field string
            header = header[1:-1]
        if key not in (None, header):
            raise InputError("the header Idempotency-Key and the field idempotency_key differ", hint="send only one")
        key = header
    if key is None:
        return submit()
    idempotency = Idempotency.of(key, fields | body.model_dump(include={"project"}, exclude_unset=True))
    try:
        # Before validation, which depends on the sites and models and so could refuse the repetition.
        with context_of(request).store.read() as session:
            idempotency.check_unused(session, user)
        return submit(idempotency=idempotency)
    except AlreadySubmittedError as earlier:
        response.headers["Idempotent-Replayed"] = "true"
        return earlier.run
