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
    """Give the cause if the centre does not know ``[code]``, or another key that ``version = 2`` selects."""
    try:
        yield
    except InputError as err:
        from fl.runfile._version import KEYS  # its package imports NumPy

        if err.code == "unknown_key" and err.key != "code" and err.key in KEYS:
            hint = "ask its admin to upgrade it; or leave out that key, and version = 2, which selects it"
            message = f"the centre's release is too old for {err.key}"
            raise ConfigError(message, hint=hint, code=err.code, key=err.key) from err
        if (err.code, err.key) != ("unknown_key", "code"):
            raise
        hint = "ask its admin to upgrade it; without the table, only the task's own module is sent"
        raise ConfigError("the centre's release is too old for [code]", hint=hint) from err
