"""Idempotency keys of run submissions: a repeated request returns the first request's run instead of a new one.

A key belongs to its user and never expires. It is stored in the run's row, so a submission that fails does not use it.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import InputError
from server.settings._submission import check_idempotency_key
from server.store.tables import Run


class AlreadySubmittedError(Exception):
    """The user has already submitted this request with this key; ``run`` is the name of the resulting run."""

    def __init__(self, run: str) -> None:
        super().__init__(run)
        self.run = run


@dataclasses.dataclass(frozen=True, slots=True)
class Idempotency:
    """An idempotency key, and the digest of the request that carries it."""

    key: str
    request_digest: str

    @classmethod
    def of(cls, key: str, request: Mapping[str, Any]) -> Idempotency:
        """Bind a key to a request. The order of the request's fields does not matter.

        Raises:
            InputError: If the key is empty, too long, or not printable.
        """
        check_idempotency_key(key)
        return cls(key, hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest())

    def check_unused(self, session: Session, user: str) -> None:
        """Require that the user has no run with this key. Only a write transaction excludes concurrent submissions.

        Raises:
            AlreadySubmittedError: If the key was used for the same request.
            InputError: If it was used for a different request.
        """
        same_key = (Run.submitted_by == user, Run.idempotency_key == self.key)
        earlier = session.execute(select(Run.name, Run.request_digest).where(*same_key)).first()
        if earlier is None:
            return
        if earlier.request_digest == self.request_digest:
            raise AlreadySubmittedError(earlier.name)
        raise InputError(
            f"the idempotency key {self.key!r} belongs to run {earlier.name}, whose request was different",
            hint="use a new key for a new run",
        )
