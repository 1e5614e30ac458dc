"""The server's state machine: it relays keys and shares, adds masked vectors, and can unmask only their sum.

``fl.secagg.driver`` calls it. ``request_for`` builds a stage's messages, ``receive`` accepts one site's reply, and
``close_stage`` ends the stage with the sites that replied. A site with an invalid reply is recorded in ``faults`` and
counts as a dropout.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fl.secagg import messages, unmask
from fl.secagg.config import RoundConfig, config_hash
from fl.secagg.encoding import PROTOCOL, check_length, enc, hash_pieces, pieces, printable
from fl.secagg.errors import (
    CohortError,
    ConsistencyError,
    DeclinedError,
    DuplicateError,
    MessageError,
    RangeError,
    RestartError,
    SecAggError,
    StageError,
    TooFewSurvivorsError,
    VectorError,
    WeightError,
)
from fl.secagg.identity import Identity
from fl.secagg.keys import CIPHERTEXT_BYTES
from fl.secagg.masked_sum import Fault, MaskedSum, RoundSum
from fl.secagg.messages import STAGES
from fl.secagg.profiles import Vector
from fl.secagg.receipt import make_receipt
from fl.secagg.roster import read_roster
from fl.secagg.session import (
    Cohort,
    check_graph,
    check_nonce,
    check_remaining,
    read_cohort,
    session_model_id,
    sharers_hash,
)
from fl.secagg.shamir import SHARE_BYTES
from fl.secagg.vectors import Pieces, vector_digest
from fl.system.text import counted


class AggregatorSession:
    """One attempt at one round, at the server.

    Args:
        config: The proposal; ``n_max`` is the number of sites invited.
        roster: The signed roster's bytes.
        authority: The public half of the roster signing key.
        identity: The aggregator's identity, whose public key is in the configuration.
        sites: The sites to invite, all active in the roster.
        model: ``vector_digest`` of the global model, with the configuration's algorithm.
        threads: The number of threads for unmasking; one per core by default.
    """

    def __init__(
        self,
        config: RoundConfig,
        roster: bytes,
        *,
        authority: bytes,
        identity: Identity,
        sites: Sequence[str],
        model: bytes,
        threads: int | None = None,
    ) -> None:
        if len(sites) > config.n_max:
            raise CohortError(f"{len(sites)} sites are invited, but only {config.n_max} were announced")
        if identity.public.hex() != config.aggregator:
            raise CohortError("the configuration names a different aggregator key than this centre's")
        self.config, self.identity = config, identity
        self.faults: dict[str, Fault] = {}
        """Why sites were excluded, by site id."""
        self._config_bytes, self._roster_bytes = config.encode(), roster
        self._config_hash = config_hash(self._config_bytes)
        self._roster = read_roster(roster, authority=authority)
        for site in sites:
            self._roster.key_of(site)
        self._model, self._threads = model, threads
        self._stage = 0
        self._asked: tuple[str, ...] = tuple(sorted(sites))
        self._replies: dict[str, Any] = {}
        self._events: list[bytes] = []
        self._keys: tuple[bytes, ...] = ()
        self._cohort: Cohort | None = None
        self._dealt: dict[str, messages.Shares] = {}
        self._headers: dict[str, messages.SharesHeader] = {}
        self._encoded_headers = self._sharers_hash = self._agreement_context = b""
        """Computed when their stage opens, because each takes time in proportion to the number of sites."""
        self._sum = MaskedSum(config)
        self._survivors: tuple[str, ...] = ()
        self._agreements: tuple[bytes, ...] = ()
        self._shares: unmask.Shares | None = None
        self._result: RoundSum | None = None
        self._common: bytes | None = None

    # ---- state ----

    @property
    def stage(self) -> str:
        """The current stage: one of ``STAGES``, or ``over``."""
        return STAGES[self._stage] if self._stage < len(STAGES) else "over"

    @property
    def asked(self) -> tuple[str, ...]:
        """The sites in the current stage, sorted."""
        return self._asked

    @property
    def waiting(self) -> tuple[str, ...]:
        """The sites that have neither replied nor failed in this stage."""
        return tuple(site for site in self._asked if site not in self._replies and site not in self.faults)

    @property
    def needed(self) -> int:
        """The number of replies that this stage needs; with fewer the session fails."""
        if self._cohort is None:
            return self.config.n_min
        limits = self._cohort.thresholds
        if self.stage in ("share", "mask"):
            return max(limits.threshold, limits.min_aggregate, limits.n - limits.max_dropouts)
        return limits.threshold

    def result(self) -> RoundSum:
        """Return the unmasked sum, after the last stage was closed.

        Raises:
            StageError: If it has not been closed yet.
        """
        if self._result is None:
            raise StageError("the round is not unmasked yet")
        return self._result

    # ---- the messages of a stage ----

    def next_requests(self) -> dict[str, bytes]:
        """Return this stage's message for each site. For large sessions, ``request_for`` needs less memory."""
        return {site: self.request_for(site) for site in self._asked}

    def request_for(self, site: str) -> bytes:
        """Return this stage's message for one site.

        Raises:
            StageError: If the session is over, or the site is not in this stage.
        """
        if site not in self._asked or self.stage == "over":
            raise StageError(f"the session has no message for {site}")
        if self.stage == "mask":
            place = (self._session().index(site) - 1) * CIPHERTEXT_BYTES
            for_site = slice(place, place + CIPHERTEXT_BYTES)
            dealt = b"".join([shares.ciphertexts[for_site] for shares in self._dealt.values()])
            return enc(PROTOCOL, messages.Masking.KIND, self._encoded_headers, dealt, self._model)  # Masking.encode
        if self._common is None:
            self._common = self._common_request()
        return self._common

    def _common_request(self) -> bytes:
        if self.stage == "advertise":
            return messages.Proposal(config=self._config_bytes, roster=self._roster_bytes).encode()
        if self.stage == "share":
            return messages.Keys(advertisements=self._keys).encode()
        if self.stage == "agree":
            names = tuple(site.encode() for site in self._survivors)
            return messages.Survivors(survivors=names, sharers=self._sharers_hash, model=self._model).encode()
        return messages.Agreements(agreements=self._agreements).encode()

    # ---- receiving a reply ----

    def receive(self, site: str, payload: bytes, vector: Pieces | None = None) -> bool:
        """Validate and accept one site's reply to this stage.

        Args:
            site: The sender, according to the transport.
            payload: The message's bytes.
            vector: In the mask stage, the masked vector, whole or in chunks of bytes.

        Returns:
            False if the site refused: see ``faults``.

        Raises:
            VectorError: If the vector is late, or not the one that was signed.
            SecAggError: If the reply is otherwise invalid. The site is then excluded and recorded in ``faults``,
                except after ``StageError`` and ``DuplicateError``, which change nothing.
        """
        kind = messages.kind_of(payload)
        if kind == messages.MaskedInput.KIND and self._stage > STAGES.index("mask"):
            raise VectorError(
                f"the masked vector of {site} arrived after the survivors were fixed; it was not read",
                code="vector_late",
            )
        if site not in self._asked or self.stage == "over":
            raise StageError(f"the site {site} was not asked")
        if site in self._replies or site in self.faults:
            raise DuplicateError(f"the site {site} has already replied to this stage")
        try:
            if kind == messages.Refusal.KIND:
                self._refused(site, messages.Refusal.decode(payload))
            else:
                self._accept(site, payload, vector)
        except SecAggError as err:
            self.faults[site] = Fault(stage=self.stage, error=type(err).__name__, reason=err.message)
            raise
        self._events.append(enc("reply", site, payload))
        return site not in self.faults

    def _refused(self, site: str, refusal: messages.Refusal) -> None:
        self._check_sender(site, refusal, messages.refusal_context(self.request_for(site)))
        self.faults[site] = Fault(
            stage=self.stage,
            error=printable(refusal.error, 64),
            reason=printable(refusal.reason, 256),
            refused=True,
        )

    def _check_sender(self, site: str, message: messages.SignedMessage, context: bytes) -> None:
        if message.site != site:
            raise MessageError(
                f"a message that claims to be from {message.site} came from the site {site}", code="wrong_sender"
            )
        message.check(self._roster.key_of(site), context)

    def _accept(self, site: str, payload: bytes, vector: Pieces | None) -> None:
        if self.stage == "advertise":
            advertisement = messages.Advertisement.decode(payload)
            self._check_sender(site, advertisement, self._config_hash)
            self._replies[site] = payload
        elif self.stage == "share":
            self._accept_shares(site, messages.Shares.decode(payload))
        elif self.stage == "mask":
            self._accept_vector(site, messages.MaskedInput.decode(payload), vector)
        elif self.stage == "agree":
            agreement = messages.Agreement.decode(payload)
            self._check_sender(site, agreement, self._agreement_context)
            self._replies[site] = payload
        else:
            self._accept_reveal(site, messages.Reveal.decode(payload))

    def _accept_shares(self, site: str, shares: messages.Shares) -> None:
        cohort = self._session()
        header = messages.SharesHeader.decode(shares.header)
        self._check_sender(site, header, cohort.sid)
        check_nonce(cohort.members[site], header)
        check_length(shares.ciphertexts, CIPHERTEXT_BYTES, cohort.thresholds.n)
        if hash_pieces("commitments", shares.commitments, 32, 2 * cohort.thresholds.n) != header.root:
            raise MessageError(f"the commitments of {site} are not those that it signed")
        self._replies[site] = shares

    def _accept_vector(self, site: str, message: messages.MaskedInput, vector: Pieces | None) -> None:
        self._check_sender(site, message, self._sid2())
        if message.sharers != self._sharers_hash:
            raise ConsistencyError(f"the site {site} masked for a different set of sharers")
        self._sum.check_side(message.side)
        if vector is None:
            raise VectorError(f"no masked vector came with the message of {site}")
        self._sum.add(vector, message.digest, site)
        self._sum.add_side(message.side)
        self._replies[site] = message.digest

    def _accept_reveal(self, site: str, reveal: messages.Reveal) -> None:
        self._check_sender(site, reveal, self._sid2())
        assert self._shares is not None
        wrong = self._shares.add(site, pieces(reveal.shares, SHARE_BYTES, len(self._dealt)))
        if wrong:
            self.faults[site] = Fault(
                stage=self.stage,
                error="WrongShare",
                reason=f"{len(wrong)} shares differ from those dealt by {', '.join(wrong[:3])}; skipped",
            )
        else:
            self._replies[site] = True

    # ---- the end of a stage ----

    def close_stage(self) -> None:
        """Close the stage with the sites that replied, and open the next one. After the last stage, unmask the sum.

        Raises:
            TooFewSurvivorsError: If too few sites replied; the session is over and can never be unmasked.
            RestartError: If the sparse mask graph needs a new attempt without the sites that dropped out.
            DeclinedError: If a site's update or weight does not fit the proposal.
            UnmaskError: If secrets cannot be reconstructed, or the sum's check values are wrong.
        """
        answered = sorted(self._replies)
        closings = (self._close_advertise, self._close_share, self._close_mask, self._close_agree, self._close_unmask)
        try:
            self._check_declines()
            closings[self._stage](answered)
        except SecAggError:
            self.abort()
            raise
        self._stage += 1
        self._replies, self._common = {}, None
        self._events.append(enc("close"))

    def abort(self) -> None:
        """End the session. The received vectors can never be unmasked, because no site reveals shares for them."""
        self._stage = len(STAGES)
        self._sum, self._shares, self._dealt = MaskedSum(self.config), None, {}

    def is_decline(self, fault: Fault) -> bool:
        """Return whether a site's fault makes ``close_stage`` raise a ``DeclinedError``."""
        is_possible = self.config.may_be_declined and fault.stage in ("advertise", "mask")
        return is_possible and fault.error in (RangeError.__name__, WeightError.__name__)

    def _check_declines(self) -> None:
        errors = {site: fault.error for site, fault in sorted(self.faults.items()) if self.is_decline(fault)}
        if errors:
            raise DeclinedError(
                out_of_range=tuple(site for site, error in errors.items() if error == RangeError.__name__),
                over_cap=tuple(site for site, error in errors.items() if error == WeightError.__name__),
            )

    def _close_advertise(self, answered: list[str]) -> None:
        self._keys = tuple(self._replies[site] for site in answered)
        self._cohort = read_cohort(self.config, self._config_hash, self._roster, self._keys, check=False)
        check_graph(self.config, self._cohort)
        self._asked = self._cohort.sites

    def _close_share(self, answered: list[str]) -> None:
        cohort = self._session()
        missing = tuple(site for site in cohort.sites if site not in self._replies)
        if missing and self.config.is_sparse(cohort.thresholds.n):
            raise RestartError(
                f"{len(missing)} of {cohort.thresholds.n} sites sent no shares, but the sparse mask graph needs all",
                missing=missing,
                hint="start the next attempt without them",
            )
        check_remaining(cohort, tuple(answered), set(cohort.sites), "sharers")
        self._dealt = {site: self._replies[site] for site in answered}
        self._headers = {site: messages.SharesHeader.decode(shares.header) for site, shares in self._dealt.items()}
        self._encoded_headers = enc(*(shares.header for shares in self._dealt.values()))
        self._sharers_hash = sharers_hash(answered)
        self._asked = tuple(answered)

    def _close_mask(self, answered: list[str]) -> None:
        self._survivors = check_remaining(self._session(), tuple(answered), set(self._dealt), "survivors")
        self._asked = self._survivors
        self._agreement_context = messages.agreement_context(
            self._sid2(), self._config_hash, self._model, self._sharers_hash, self._survivors
        )
        self._sum.finish()
        self._shares = unmask.Shares(
            self._session(),
            list(self._dealt),
            self._survivors,
            {site: shares.commitments for site, shares in self._dealt.items()},
        )

    def _close_agree(self, answered: list[str]) -> None:
        need = self._session().thresholds.threshold
        if len(answered) < need:
            raise TooFewSurvivorsError(
                f"{counted(len(answered), 'site')} agreed to the survivors, but {need} are needed"
            )
        self._agreements = tuple(self._replies[site] for site in answered)
        self._asked = tuple(answered)

    def _close_unmask(self, answered: list[str]) -> None:
        cohort, count = self._session(), len(self._survivors)
        assert self._shares is not None
        plus, minus = unmask.masks_of_sum(
            self.config, cohort, self._headers, self._survivors, self._shares, self._sid2()
        )
        mean_P, side, integers_P = self._sum.unmask(plus, minus, count=count, threads=self._threads)
        receipt = make_receipt(
            self.identity,
            config=self._config_bytes,
            roster=self._roster_bytes,
            keys=self._keys,
            sharers=list(self._dealt),
            survivors=self._survivors,
            model=self._model,
            agreements=self._agreements,
            role="server",
            result=vector_digest(mean_P, algorithm=self.config.algorithm),
        )
        dropped = tuple(sorted(set(cohort.sites) - set(self._survivors)))
        self._result = RoundSum(
            mean_P=mean_P,
            side=side,
            survivors=self._survivors,
            dropped=dropped,
            receipt=receipt,
            integers_P=integers_P,
            wide_W=self._sum.wide_W,
            spread=self._sum.spread,
        )
        self._shares = None

    # ---- crash recovery ----

    @property
    def sum_vector(self) -> Vector | None:
        """The sum of the masked vectors so far, to be stored together with ``dump``."""
        return self._sum.vector

    @sum_vector.setter
    def sum_vector(self, vector: Vector | None) -> None:
        self._sum.vector = vector

    @property
    def events(self) -> int:
        """The number of accepted messages and closed stages."""
        return len(self._events)

    def dump(self, since: int = 0) -> bytes:
        """Serialise the accepted messages and closed stages. None of it is secret from the server.

        Args:
            since: The number of events that were already dumped; append the result to that dump.
        """
        return enc(*self._events[since:])

    # ---- derived values ----

    def _session(self) -> Cohort:
        assert self._cohort is not None
        return self._cohort

    def _sid2(self) -> bytes:
        return session_model_id(self._session().sid, self._model)
