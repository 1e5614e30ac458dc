"""Watches an admitted task's permit, from before its download until its reply is accepted."""

from __future__ import annotations

import time
from collections.abc import Callable

from edge.owner.egress.withheld import WithheldOutcome
from edge.owner.permits.permit import CHECK_EVERY_S, Verdict
from fl.errors import InputError


class WithdrawnError(Exception):
    """The owner no longer allows the current task. It is not an ``FLError``, which an executor would handle."""

    def __init__(self, refusal: InputError, outcome: WithheldOutcome) -> None:
        super().__init__(refusal.message)
        self.refusal = refusal
        self.outcome = outcome


class PermitWatch:
    """Raises ``WithdrawnError`` once the repeated admission of a task refuses it.

    Args:
        decide: Repeats the admission.
        beat: Sends the task's heartbeat, and raises if its message was cancelled.
        wait: Keeps the task's message alive for a moment.
        say: Callback for log messages.
    """

    def __init__(
        self,
        decide: Callable[[], Verdict],
        beat: Callable[[], None],
        wait: Callable[[], None],
        say: Callable[[str], None],
    ) -> None:
        self._decide = decide
        self._beat = beat
        self._wait = wait
        self._say = say
        self._due_at = time.monotonic() + CHECK_EVERY_S
        self._is_withdrawn = False

    def beat(self) -> None:
        """The executor's heartbeat, whose exceptions end the task."""
        self._beat()
        self.check_if_due("stopped")

    def check_if_due(self, outcome: WithheldOutcome) -> None:
        """Check, at most once in an interval. It raises only once, so that it does not interrupt the clean-up."""
        if not self._is_withdrawn and time.monotonic() >= self._due_at:
            self._check(outcome)

    def wait_until_allowed(self, outcome: WithheldOutcome) -> None:
        """Check now, and wait while an owner's file is invalid."""
        if obstacle := self._check(outcome):
            self._say(f"the task waits: {obstacle}")
        while obstacle:
            self._wait()
            obstacle = self._check(outcome)

    def _check(self, outcome: WithheldOutcome) -> str:
        verdict = self._decide()
        self._due_at = time.monotonic() + CHECK_EVERY_S
        if verdict.refusal:
            self._is_withdrawn = True
            raise WithdrawnError(verdict.refusal, outcome)
        return verdict.obstacle
