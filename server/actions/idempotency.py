"""Idempotency keys: a repeated request returns the first request's result instead of acting again.

A key belongs to its user, and a request that fails does not use it. The key of a submission is stored in the run's row,
and never expires. For any other change, ``Idempotency.answer_once`` keeps the answer for ``ANSWER_DAYS``.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import time
from collections.abc import Callable, Mapping
from typing import Any

from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from fl.errors import InputError
from fl.web import sealing
from server.settings.submission import check_idempotency_key
from server.store import Store
from server.store.tables import FormAnswer, Run

ANSWER_DAYS = 31
"""Longer than any session, whose forms are not accepted after its end."""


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

    def answer_once(self, store: Store, user: str, act: Callable[[Session], str]) -> str:
        """Call ``act`` and keep its answer in one transaction, unless the user has sent this request before.

        The answer is encrypted under the key, which is not stored. So it may contain a secret if the key is random.
        """
        secret = json.dumps([user, self.key, self.request_digest])
        name = sealing.name_of(secret)
        with store.write() as session:
            now_s = time.time()
            session.execute(delete(FormAnswer).where(FormAnswer.expires_s < now_s))
            stored = session.get(FormAnswer, name)
            if stored is not None:
                return sealing.unseal(secret, stored.sealed)
            answer = act(session)
            expires_s = now_s + ANSWER_DAYS * 86_400
            session.add(FormAnswer(name=name, sealed=sealing.seal(secret, answer), expires_s=expires_s))
        return answer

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
