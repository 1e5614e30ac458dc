"""The API route for uploading a Flower app."""

from __future__ import annotations

import base64
from functools import partial
from typing import Annotated

from fastapi import APIRouter, Request, Response
from pydantic import Field

from fl.errors import InputError
from server.actions.runs import only_project
from server.api.auth import Operator
from server.api.context import context_of
from server.api.idempotency import KeyHeader, submit_once
from server.api.routes.runs import RunName, SubmissionRequest

router = APIRouter(tags=["runs"])


class AppRequest(SubmissionRequest):
    """A Flower app to start."""

    bundle: Annotated[str, Field(description="The bundle that `flwr build` creates, of up to 10 MiB, in Base64.")]
    project: Annotated[str | None, Field(max_length=63, description="If omitted: the user's only project.")] = None
    dataset: Annotated[str | None, Field(max_length=63, description="The dataset to use at each site.")] = None
    purpose: Annotated[str | None, Field(max_length=10_000, description="Why the data is needed.")] = None


@router.post("/apps", status_code=201)
def start_app(
    request: Request, response: Response, current: Operator, body: AppRequest, key: KeyHeader = None
) -> RunName:
    """Upload a Flower app bundle of up to 10 MiB and queue it; needs the permission `submit-code`."""
    project = only_project(current.visible) if body.project is None else body.project
    submission = body.submission(current, project, is_named=body.project is not None)
    try:
        bundle = base64.b64decode(body.bundle, validate=True)
    except ValueError as err:
        raise InputError("bundle is not valid Base64", hint="encode the file of flwr build with base64 -w0") from err
    runs, app = context_of(request).actions.runs, (current.actor, bundle, body.app_config)
    submit = partial(runs.submit_bundle, *app, dataset=body.dataset, purpose=body.purpose, **submission)
    return RunName(name=submit_once(request, response, current.name, body, key, submit))
