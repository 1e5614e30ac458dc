"""The body and the size limit of a submission."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.projects import manifest


def as_written(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of a submission without the stored form of a default.

    The centre stores the body's digest with its idempotency key, so a repeated command must send the same body.
    """
    body = dict(fields)
    if isinstance(body.get("config"), Mapping):
        from fl.runfile import marked_defaults  # its package imports NumPy

        body["config"] = marked_defaults.without_unwritten_seed(
            marked_defaults.without_unwritten_deadline(body["config"])
        )
    return body


def size_query(*uploads: object) -> dict[str, Any]:
    """Return the query that raises a request's size limit, if any of the uploads is a project."""
    has_project = any(isinstance(upload, Mapping) and manifest.FILE in upload for upload in uploads)
    return {"large": True} if has_project else {}
