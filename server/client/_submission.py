"""Prepares a run's configuration for a centre of any release."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from fl.config._project import manifest
from fl.errors import ConfigError, InputError


def portable(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of a submission without the stored form of a default, which an older centre would refuse."""
    body = dict(fields)
    if isinstance(body.get("config"), Mapping):
        from fl.runfile._defaults import without_unwritten_deadline  # its package imports NumPy

        body["config"] = without_unwritten_deadline(body["config"])
    return body


def size_query(*uploads: object) -> dict[str, Any]:
    """Return the query that raises a request's size limit, if any of the uploads is a project."""
    has_project = any(isinstance(upload, Mapping) and manifest.FILE in upload for upload in uploads)
    return {"large": True} if has_project else {}


@contextlib.contextmanager
def explaining_old_centre() -> Iterator[None]:
    """Give the cause if the centre does not know ``[code]``."""
    try:
        yield
    except InputError as err:
        if (err.code, err.key) != ("unknown_key", "code"):
            raise
        hint = "ask its admin to upgrade it; without the table, only the task's own module is sent"
        raise ConfigError("the centre's release is too old for [code]", hint=hint) from err
