"""The site's state machine: five messages in, five replies out, without I/O, a clock or its own randomness.

``fl.secagg.driver`` calls it. The stage advances *before* a message is read, and any failed check ends the session and
overwrites its keys. No sequence of messages, valid or not, can therefore make a site answer a stage twice.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from fl.errors import FLError
from fl.secagg.attempt import Attempt
from fl.secagg.config import RoundConfig
from fl.secagg.encoding import printable
from fl.secagg.errors import PolicyError, SecAggError, StageError
from fl.secagg.identity import Identity
from fl.secagg.ledger import Ledger
from fl.secagg.local import LocalModel, Reply
from fl.secagg.messages import (
    STAGES,
    Agreements,
    Keys,
    Masking,
    Message,
    Proposal,
    Refusal,
    Survivors,
    kind_of,
    refusal_context,
)
from fl.secagg.policy import SitePolicy
from fl.secagg.shamir import Random
from fl.secagg.site_state import STAGE_ENDED, SiteState, open_sealed, seal

REQUESTS: tuple[type[Message], ...] = (Proposal, Keys, Masking, Survivors, Agreements)
"""The server's message of each stage."""


class SiteSession:
    """One site in one attempt at one round.

    Args:
        identity: The site's name and long-term key.
        policy: The site owner's policy.
        ledger: The site's durable record; ``handle`` modifies it, and the caller must save it before replying.
        authority: The pinned public half of the roster signing key.
        now_s: The current Unix time, used only to check the roster's dates.
        random: Secret random bytes, e.g. ``os.urandom``.
        threads: The number of threads for masking; one per core by default.
        approved: The digests of the differences that the owner has accepted; see ``Ledger.check_differencing``.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        policy: SitePolicy,
        ledger: Ledger,
        authority: bytes,
        now_s: float,
        random: Random,
        threads: int | None = None,
        approved: tuple[str, ...] = (),
    ) -> None:
        self.identity, self.ledger = identity, ledger
        self._attempt = Attempt(
            identity=identity,
            policy=policy,
            ledger=ledger,
            authority=authority,
            now_s=now_s,
            random=random,
            threads=threads,
            state=SiteState(),
            approved=approved,
        )

    @property
    def stage(self) -> str:
        """The stage whose message comes next; ``over`` when there is none."""
        number = self._attempt.state.stage
        return STAGES[number] if number < len(STAGES) else "over"

    @property
    def config(self) -> RoundConfig:
        """The proposal, once it has been accepted."""
        return self._attempt.config

    def seal(self, key: bytes) -> bytes:
        """Serialise the session and encrypt it with a 32-byte key that is stored elsewhere."""
        return seal(self._attempt.state, key, self._attempt.random)

    def open(self, key: bytes, sealed: bytes) -> None:
        """Restore a session from the output of ``seal``.

        Raises:
            SealError: If the key is wrong or the bytes were modified.
        """
        self._attempt.continue_from(open_sealed(key, sealed))

    def erase(self) -> None:
        """Overwrite all secrets: the round is over or aborted."""
        self._attempt.state.erase()

    def answer(self, payload: bytes, *, model: LocalModel | None = None) -> Reply:
        """Call ``handle``, and turn a failed check into a signed refusal instead of an exception."""
        try:
            return self.handle(payload, model=model)
        except SecAggError as err:
            refusal = Refusal(
                site=self.identity.name, error=type(err).__name__, reason=err.message, hint=err.hint or ""
            )
            signed = refusal.signed(self.identity, refusal_context(payload))
            return Reply(payload=signed.encode(), refused=err)

    def handle(self, payload: bytes, *, model: LocalModel | None = None) -> Reply:
        """Check the server's next message and answer it.

        Args:
            payload: Its bytes as received.
            model: The global model, at the mask stage.

        Raises:
            SecAggError: If a check fails; the session is then over. The subclass identifies the check.
        """
        attempt, state = self._attempt, self._attempt.state
        number = state.stage
        state.stage = number + 1 if number < len(STAGES) else STAGE_ENDED
        try:
            if number >= len(STAGES):
                raise StageError("the session is over: it ended, failed, or was erased", code="session_over")
            kind, expected = kind_of(payload), REQUESTS[number]
            if kind != expected.KIND and kind in {request.KIND for request in REQUESTS}:
                raise StageError(f"expected a {expected.KIND} message, got {kind}", code="out_of_order")
            if number:
                self.ledger.enter(attempt.config, number)
            request: Any = expected.decode(payload)
            steps = (
                attempt.advertise,
                attempt.share,
                partial(attempt.mask, model=model),
                attempt.agree,
                attempt.unmask,
            )
            return steps[number](request)
        except BaseException as err:
            state.erase()
            if number == 0 and isinstance(err, FLError) and not isinstance(err, SecAggError):
                raise PolicyError(
                    printable(err.message, 512), hint=printable(err.hint or "", 512) or None, code=err.code, key=err.key
                ) from err  # a value out of its range in the proposal
            raise
