"""The first answer to a form, which each repetition of the request receives too. See ``fl.web.forms``."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from collections.abc import Awaitable, Callable

from starlette.responses import Response

from fl.web.forms import Form

MAX_ANSWERS = 1000


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """A redirect or a page. It sets no cookie."""

    status: int
    headers: dict[str, str]
    body: str = dataclasses.field(repr=False)

    @classmethod
    def of(cls, response: Response) -> Answer:
        """Copy a response that is not streamed."""
        headers = {name: response.headers[name] for name in ("location", "content-type") if name in response.headers}
        return cls(response.status_code, headers, bytes(response.body).decode())

    @classmethod
    def from_json(cls, text: str) -> Answer:
        """Read the result of ``to_json``."""
        return cls(**json.loads(text))

    def to_json(self) -> str:
        """Return the answer as text, which may contain a secret."""
        return json.dumps(dataclasses.asdict(self))

    def response(self) -> Response:
        """Return a new response."""
        return Response(self.body, self.status, self.headers)


class MemoryAnswers:
    """The latest ``MAX_ANSWERS`` answers of a process whose sessions are in memory too. For the event loop only."""

    def __init__(self) -> None:
        self._answers: dict[tuple[str, str], asyncio.Task[Answer]] = {}

    async def once(self, user: str, form: Form, act: Callable[[], Awaitable[Response]]) -> Response:
        """Call ``act``, unless a copy of this request has succeeded or is in progress, and return its response.

        A response with a status of 400 or more, or an exception, reaches the waiting copies but is not stored.
        """
        name = (user, form.identity)
        if name not in self._answers:
            if len(self._answers) >= MAX_ANSWERS:
                del self._answers[next(iter(self._answers))]
            self._answers[name] = asyncio.create_task(self._answer(name, act))
        # A double click closes the first connection, which must not cancel the action.
        answer = await asyncio.shield(self._answers[name])
        return answer.response()

    async def _answer(self, name: tuple[str, str], act: Callable[[], Awaitable[Response]]) -> Answer:
        has_succeeded = False
        try:
            answer = Answer.of(await act())
            has_succeeded = answer.status < 400
            return answer
        finally:
            if not has_succeeded:
                self._answers.pop(name, None)
