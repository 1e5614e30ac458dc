"""Drives the state machines: ``drive`` for ``fl.aggregation.masking``, and ``answer`` for ``fl.worker.secagg``."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from fl.errors import BusyError
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.errors import RangeError, SecAggError, WeightError
from fl.secagg.local import LocalModel, LocalUpdate, Reply
from fl.secagg.masked_sum import Fault, RoundSum
from fl.secagg.messages import Proposal, kind_of
from fl.secagg.policy import SitePolicy
from fl.secagg.profiles import Vector
from fl.secagg.shamir import Random
from fl.secagg.site import SiteSession
from fl.secagg.storage import load_ledger, read_identity, save_ledger
from fl.secagg.vectors import Pieces
from fl.system.files import Lock

log = logging.getLogger(__name__)

LEDGER_WAIT_S = 30.0
"""How long a message waits for the site's ledger lock, which is never held during training."""

Exchange = Callable[[str, Mapping[str, bytes]], Iterable[tuple[str, bytes, Pieces | None]]]
"""Sends each site its message of a stage, and yields ``(site, payload, vector)`` as replies arrive, until the quorum or
deadline closes the stage. ``vector`` is the masked vector in the mask stage, valid until the next reply is read."""

Checkpoint = Callable[[str, bytes, Vector | None], None]
"""Stores ``(stage, dump, sum_vector)`` before the messages of a stage are sent: see ``fl.secagg.replay``."""


class SessionCallbacks:
    """The server's callbacks during a session. The default logs each excluded site with the reason."""

    def on_reply(self, site: str, fault: Fault | None) -> None:
        """Called for each reply; ``fault`` is set if it was rejected and the site is excluded."""
        if fault and fault.error not in (RangeError.__name__, WeightError.__name__):  # a decline excludes no site
            log.warning("secure aggregation, stage %s: %s is excluded: %s", fault.stage, site, fault.reason)

    def closed(self, stage: str) -> None:
        """Called after a stage is closed and the next one is opened.

        Raises:
            SecAggError: To end the session.
        """


def drive(
    session: AggregatorSession,
    exchange: Exchange,
    checkpoint: Checkpoint | None = None,
    *,
    callbacks: SessionCallbacks | None = None,
) -> RoundSum:
    """Run a session's remaining stages, sending requests only to sites that have not replied yet.

    A refusal, or a reply that fails a check, counts as a dropout; ``session.faults`` records why.

    Args:
        session: A new or replayed session.
        exchange: Sends a stage's messages and yields the replies.
        checkpoint: Stores the session before each stage.
        callbacks: Callbacks for each reply and for the end of each stage.

    Raises:
        TooFewSurvivorsError: If too few sites are left; the engine may begin another attempt.
        RestartError: If the sparse graph needs an attempt without the sites that it names.
        DeclinedError: If a site needs an attempt with wider ranges or a higher cap.
        UnmaskError: If the sum cannot be unmasked.
    """
    callbacks = callbacks or SessionCallbacks()
    while (stage := session.stage) != "over":
        if checkpoint:
            checkpoint(stage, session.dump(), session.sum_vector)
        if session.waiting:  # empty if all replies arrived before a crash
            _run_stage(session, exchange, callbacks)
        session.close_stage()
        callbacks.closed(stage)
    return session.result()


def _run_stage(session: AggregatorSession, exchange: Exchange, callbacks: SessionCallbacks) -> None:
    requests = {site: session.request_for(site) for site in session.waiting}
    for site, payload, vector in exchange(session.stage, requests):
        callbacks.on_reply(site, _receive(session, site, payload, vector))


def _receive(session: AggregatorSession, site: str, payload: bytes, vector: Pieces | None) -> Fault | None:
    """Pass a reply to the session; return the fault if it is invalid or a refusal."""
    stage = session.stage
    try:
        session.receive(site, payload, vector)
    except SecAggError as err:
        return Fault(stage=stage, error=type(err).__name__, reason=err.message)
    return session.faults.get(site)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteFiles:
    """A site's files and settings for secure aggregation."""

    site: str
    """The site's id in the roster."""

    key: Path
    """The identity key, from ``fl site key``."""

    ledger: Path
    """The ledger file; created if missing, in an existing directory."""

    authority: bytes
    """The pinned public half of the roster signing key."""

    policy: SitePolicy = dataclasses.field(default_factory=SitePolicy)
    """The site owner's policy."""

    approved: tuple[str, ...] = ()
    """See ``SiteSession``."""


def answer(
    files: SiteFiles,
    payload: bytes,
    *,
    sealed: bytes | None,
    state_key: bytes,
    model: LocalModel | None = None,
    random: Random = os.urandom,
    now_s: float | None = None,
) -> tuple[Reply, bytes]:
    """Answer one message: decrypt the stored session, compute the reply, save the ledger, and encrypt the session.

    Messages of several runs may reach a site at once. They lock the ledger in turn, and a message that trains releases
    the lock as soon as its own entry is saved.

    Args:
        files: The site's files and policy.
        payload: The server's message. A proposal always starts a new session.
        sealed: The encrypted session from the previous call; ``None`` at first.
        state_key: 32 bytes from the memory of a long-lived process; never written to disk.
        model: The global model, in the mask stage.
        random: Secret random bytes.
        now_s: The current Unix time; the system clock by default.

    Returns:
        The reply, to be sent only after this returned, and the sealed session.

    Raises:
        SealError: If the sealed session cannot be decrypted.
        StorageError: If the ledger cannot be stored; nothing may be sent then.
        BusyError: If another message holds the ledger for longer than ``LEDGER_WAIT_S``.
    """
    with lock_ledger(files.ledger) as end_turn:
        ledger = load_ledger(files.ledger)

        trained = False

        def train() -> LocalUpdate:
            nonlocal trained
            assert model
            trained = True
            save_ledger(files.ledger, ledger)  # the stage is recorded, and the entry will not change
            end_turn()
            return model.train()

        session = SiteSession(
            read_identity(files.key, files.site),
            policy=files.policy,
            ledger=ledger,
            authority=files.authority,
            now_s=time.time() if now_s is None else now_s,
            random=random,
            approved=files.approved,
        )
        if sealed is not None and kind_of(payload) != Proposal.KIND:
            session.open(state_key, sealed)
        reply = session.answer(payload, model=dataclasses.replace(model, train=train) if model else None)
        if not trained:
            save_ledger(files.ledger, ledger)
    if trained and reply.is_declined:
        with lock_ledger(files.ledger):  # other runs may have written it during the training
            ledger = load_ledger(files.ledger)
            ledger.decline(session.config)
            save_ledger(files.ledger, ledger)
    return reply, session.seal(state_key)


@contextlib.contextmanager
def lock_ledger(ledger: Path) -> Iterator[Callable[[], None]]:
    """Lock a ledger, and yield a function that releases the lock early."""
    lock = Lock(ledger.with_name(ledger.name + ".lock"), hint="check why that process is still running")
    until = time.monotonic() + LEDGER_WAIT_S
    while True:
        try:
            lock.acquire()
            break
        except BusyError:
            if time.monotonic() > until:
                raise
            time.sleep(0.02)
    try:
        yield lock.release
    finally:
        lock.release()
