"""The site's five stages, and the checks that each message must pass. ``fl.secagg.site`` calls them in order."""

from __future__ import annotations

import dataclasses
import hashlib

from fl.secagg import keys, shamir
from fl.secagg.config import RoundConfig, config_hash, decode_config
from fl.secagg.encoding import H, dec_site, pieces
from fl.secagg.errors import (
    ConsistencyError,
    DuplicateError,
    KeySubstitutionError,
    ModelMismatchError,
    PolicyError,
    RosterError,
    SignatureError,
    UpdateError,
)
from fl.secagg.identity import Identity
from fl.secagg.ledger import Ledger
from fl.secagg.local import LocalModel, Reply
from fl.secagg.masking import Masker
from fl.secagg.messages import (
    Advertisement,
    Agreement,
    Agreements,
    Keys,
    MaskedInput,
    Masking,
    Proposal,
    Reveal,
    Shares,
    SharesHeader,
    Survivors,
    agreement_context,
    cache_public,
    ordered_names,
)
from fl.secagg.policy import SitePolicy
from fl.secagg.profiles import Vector
from fl.secagg.quantise import steps_of
from fl.secagg.receipt import make_receipt
from fl.secagg.roster import Roster, check_newer, read_roster, roster_hash
from fl.secagg.session import (
    Cohort,
    Neighbours,
    check_graph,
    check_nonce,
    check_remaining,
    check_sharers,
    read_cohort,
    session_model_id,
    sharers_hash,
)
from fl.secagg.sidevector import unrequested
from fl.secagg.site_state import SiteState
from fl.secagg.vector_file import VectorFile
from fl.secagg.vectors import gather, vector_digest
from fl.system.text import counted


@dataclasses.dataclass(slots=True, kw_only=True)
class Attempt:
    """A site's identity, policy and state during one attempt."""

    identity: Identity
    policy: SitePolicy
    ledger: Ledger
    authority: bytes
    now_s: float
    random: shamir.Random
    threads: int | None
    state: SiteState
    approved: tuple[str, ...] = ()
    _config: RoundConfig | None = None
    _roster: Roster | None = None
    _cohort: Cohort | None = None

    def continue_from(self, state: SiteState) -> None:
        """Continue from a restored state, discarding the values cached from the previous one."""
        self.state, self._config, self._roster, self._cohort = state, None, None, None

    # ---- R0: check the proposal, generate keys ----

    def advertise(self, request: Proposal) -> Reply:
        """Check the roster, the policy and the attempt; generate fresh keys and sign them for this configuration."""
        state, site = self.state, self.identity.name
        config = decode_config(request.config)
        roster = _roster_in(request.roster, self.authority)
        digest = roster_hash(request.roster)
        check_newer(roster, digest, seen_version=self.ledger.roster_version, seen_digest=self.ledger.roster_digest)
        roster.check_time(self.now_s)
        if config.roster != digest.hex():
            raise RosterError(
                "the configuration names a different roster than the one sent with it", code="roster_differs"
            )
        if roster.key_of(site) != self.identity.public:
            raise RosterError(
                f"the roster has a different key for {site}",
                hint="sign a roster with this site's key: fl server roster sign",
                code="roster_key_differs",
            )
        self.policy.check_proposal(config)
        self.ledger.open_attempt(config)
        self.ledger.roster_version, self.ledger.roster_digest = roster.version, digest
        state.config, state.roster = request.config, request.roster
        state.mask_private = bytearray(self.random(32))
        state.channel_private = bytearray(self.random(32))
        state.self_secret = bytearray(self.random(32))
        state.nonce = bytearray(self.random(32))
        message = Advertisement(
            site=site,
            mask_key=keys.public_key(state.mask_private),
            channel_key=keys.public_key(state.channel_private),
            commitment=H("nonce", site, bytes(state.nonce)),
        )
        state.advertisement = message.signed(self.identity, config_hash(state.config)).encode()
        return Reply(payload=state.advertisement)

    # ---- R1: check all sites' keys, deal shares ----

    def share(self, request: Keys) -> Reply:
        """Check that every key is signed by a site of the roster; deal shares of this site's two secrets to all."""
        state, site = self.state, self.identity.name
        cohort = self._read_cohort(request.advertisements, check=True)
        if site not in cohort.members:
            raise KeySubstitutionError("this site's own keys are missing from the session", code="own_keys_missing")
        if state.advertisement not in request.advertisements:
            raise KeySubstitutionError("this site's own keys were replaced", code="own_keys_replaced")
        self.policy.check_session(cohort.thresholds)
        check_graph(self.config, cohort)
        state.keys, self._cohort = request.advertisements, cohort
        n, t = cohort.thresholds.n, cohort.thresholds.threshold
        suite = self.config.suite
        self_shares = shamir.split(bytes(state.self_secret), t, n, self.random)
        key_shares = shamir.split(bytes(state.mask_private), t, n, self.random)
        ciphertexts, commitments = [], []
        channel = keys.private_key(state.channel_private)
        for other, self_share, key_share in zip(cohort.sites, self_shares, key_shares, strict=True):
            commitments.append(keys.share_commitment(cohort.sid, "self", site, other, self_share))
            commitments.append(keys.share_commitment(cohort.sid, "key", site, other, key_share))
            if other == site:
                state.shares[site] = bytearray(self_share + key_share)
                ciphertexts.append(bytes(keys.CIPHERTEXT_BYTES))
                continue
            secret = keys.exchange(channel, cohort.members[other].channel_key, other)
            state.channels[other] = bytearray(secret)
            ciphertexts.append(keys.seal_share(secret, suite, cohort.sid, site, other, self_share, key_share))
        header = SharesHeader(
            site=site,
            root=H("commitments", *commitments),
            self_hash=keys.self_hash(cohort.sid, site, bytes(state.self_secret)),
            nonce=bytes(state.nonce),
        ).signed(self.identity, cohort.sid)
        message = Shares(header=header.encode(), ciphertexts=b"".join(ciphertexts), commitments=b"".join(commitments))
        return Reply(payload=message.encode())

    # ---- R2: decrypt this site's shares, train, mask ----

    def mask(self, request: Masking, model: LocalModel | None) -> Reply:
        """Check that enough sites dealt shares, that they decrypt, and that the model matches; train and mask."""
        state, site, config = self.state, self.identity.name, self.config
        cohort = self.cohort
        headers = self._read_headers(cohort, request)
        if site not in headers:
            raise KeySubstitutionError("this site's own shares are missing from the session", code="own_shares_missing")
        sharers = check_sharers(cohort, list(headers))
        for dealer, ciphertext in zip(
            headers, pieces(request.ciphertexts, keys.CIPHERTEXT_BYTES, len(headers)), strict=True
        ):
            if dealer != site:
                cached_channel = state.channels.pop(dealer)
                secret = bytes(cached_channel)
                cached_channel[:] = bytes(len(cached_channel))
                shares = keys.open_share(secret, config.suite, cohort.sid, dealer, site, ciphertext)
                state.shares[dealer] = bytearray(b"".join(shares))
                if model and model.on_pair_key:
                    model.on_pair_key(dealer, keys.comparison_key(secret, config.suite, cohort.sid, site, dealer))
        neighbours = Neighbours(config, cohort, headers).of(site)
        if model is None:
            raise ModelMismatchError("no global model came with the request to mask an update", code="model_missing")
        if model.schema.hex() != config.schema:
            raise ModelMismatchError(
                "the global model's layout differs from the one in the configuration", code="layout_differs"
            )
        model_digest = model.digest_with(config.algorithm) if model.digest_with else model.digest
        if model_digest != request.model:
            raise ModelMismatchError(
                "the global model's digest differs from the one that the centre announced", code="digest_differs"
            )
        if model.terms != config.terms:
            raise PolicyError(
                "the request's privacy terms differ from those announced to all sites", code="terms_differ"
            )
        state.headers, state.model = request.headers, request.model
        self.ledger.set_subjects(config, model.subjects)
        if model.on_accepted:
            model.on_accepted(config, cohort.sites, model_digest)
        update = model.train()
        if update.num_examples < 1:
            raise UpdateError(
                f"the update has {update.num_examples} examples, but at least one is needed", code="no_examples"
            )
        masker = self._masker(cohort, neighbours, model)
        chunks = masker.chunks(update)
        masked: Vector | VectorFile
        if model.write_vector:
            masked = model.write_vector(chunks, config.algorithm)
        else:
            masked = gather((chunk.data for chunk in chunks), config.length, config.ring.dtype, None)
        digest = vector_digest(masked, algorithm=config.algorithm)
        message = MaskedInput(site=site, digest=digest, side=masker.side, sharers=sharers_hash(sharers)).signed(
            self.identity, session_model_id(cohort.sid, state.model)
        )
        withheld = unrequested(config.metrics, update.metrics)
        return Reply(payload=message.encode(), vector=masked, withheld=withheld)

    def _read_headers(self, cohort: Cohort, request: Masking) -> dict[str, SharesHeader]:
        """Verify and return the headers of U2, the sites that dealt shares, in order."""
        roster = self.roster
        headers = [SharesHeader.decode(header) for header in request.headers]
        ordered_names([header.site for header in headers], "sharers")
        for header in headers:
            header.check(roster.key_of(header.site), cohort.sid)
            if header.site in cohort.members:
                check_nonce(cohort.members[header.site], header)
        return {header.site: header for header in headers}

    def _masker(self, cohort: Cohort, neighbours: frozenset[str], model: LocalModel) -> Masker:
        """Derive the rounding or noise of this site's update, and the seeds of its masks."""
        state, site, config = self.state, self.identity.name, self.config
        rounding_key = None if config.terms else model.rounding_key
        dither_key = model.noise_key or rounding_key or self.random(32)
        steps = steps_of(config, dither_key, cohort.thresholds)
        random = hashlib.shake_256(rounding_key).digest if rounding_key else self.random
        sid2 = session_model_id(cohort.sid, state.model)
        plus = [keys.self_seed(bytes(state.self_secret), config.suite, sid2, site)]
        minus: list[bytes] = []
        private = keys.private_key(state.mask_private)
        for other in sorted(neighbours):
            secret = keys.exchange(private, cohort.members[other].mask_key, other)
            # The lower id adds and the higher subtracts; a tie cannot happen (ids are distinct).
            (plus if site < other else minus).append(keys.pair_seed(secret, config.suite, sid2, site, other))
        return Masker(
            config=config,
            steps=steps,
            dither_key=dither_key,
            plus=plus,
            minus=minus,
            random=random,
            threads=self.threads,
        )

    # ---- R3: sign the survivors, once ----

    def agree(self, request: Survivors) -> Reply:
        """Check that there are enough survivors and that all dealt shares; sign the set, once."""
        state, config = self.state, self.config
        cohort = self.cohort
        sharers = self._sharers()
        names = tuple(dec_site(name) for name in request.survivors)
        survivors = check_remaining(cohort, ordered_names(names, "survivors"), set(sharers), "survivors")
        if self.identity.name not in survivors:
            raise ConsistencyError("this site's own update is not in the sum", code="own_update_missing")
        if request.sharers != sharers_hash(sharers):
            raise ConsistencyError("the centre names different sharers than before", code="sharers_differ")
        if request.model != state.model:
            raise ModelMismatchError(
                "the centre names a different model than this site trained from", code="model_differs"
            )
        self.policy.check_survivors(frozenset(survivors), self.ledger.last_survivors(config.run_id))
        self.ledger.check_differencing(config, survivors, self.policy, self.approved)
        state.survivors = survivors
        message = Agreement(site=self.identity.name).signed(self.identity, self._agreement(cohort))
        return Reply(payload=message.encode())

    # ---- R4: check that enough others signed the same, reveal one share of each ----

    def unmask(self, request: Agreements) -> Reply:
        """Check that enough survivors signed the same set; reveal one share per sharer, and erase all secrets."""
        state, config, roster = self.state, self.config, self.roster
        cohort, sharers = self.cohort, self._sharers()
        context = self._agreement(cohort)
        agreements = [Agreement.decode(message) for message in request.agreements]
        agreed: set[str] = set()
        for agreement in agreements:
            if agreement.site in agreed:
                raise DuplicateError(f"the site {agreement.site} agreed twice", code="agreed_twice")
            if agreement.site not in state.survivors:
                raise ConsistencyError(f"the site {agreement.site} agreed but is not a survivor", code="not_a_survivor")
            try:
                agreement.check(roster.key_of(agreement.site), context)
            except SignatureError as err:
                raise ConsistencyError(
                    f"the site {agreement.site} did not agree to the survivors, model and configuration seen here",
                    code="disagreement",
                ) from err
            agreed.add(agreement.site)
        need = cohort.thresholds.threshold
        if len(agreed) < need:
            raise ConsistencyError(
                f"{counted(len(agreed), 'site')} agreed to these survivors, but {need} are needed",
                code="too_few_agreed",
            )
        # Again, because another run may have been unmasked since this site agreed.
        self.ledger.check_differencing(config, state.survivors, self.policy, self.approved)
        self.ledger.reveal(config, state.survivors)
        # This site's own view selects the share, so it never reveals both of one site, whatever the server asks.
        survivors = set(state.survivors)
        shares = b"".join(state.share_of(dealer, of_self_mask=dealer in survivors) for dealer in sharers)
        sid2 = session_model_id(cohort.sid, state.model)
        message = Reveal(site=self.identity.name, shares=shares).signed(self.identity, sid2)
        receipt = make_receipt(
            self.identity,
            config=state.config,
            roster=state.roster,
            keys=state.keys,
            sharers=sharers,
            survivors=state.survivors,
            model=state.model,
            agreements=request.agreements,
        )
        state.erase()
        return Reply(payload=message.encode(), receipt=receipt)

    # ---- values derived from the state ----

    @property
    def config(self) -> RoundConfig:
        """The proposal that was accepted."""
        self._config = self._config or decode_config(self.state.config)
        return self._config

    @property
    def roster(self) -> Roster:
        """The roster that came with it."""
        self._roster = self._roster or _roster_in(self.state.roster, self.authority)
        return self._roster

    @property
    def cohort(self) -> Cohort:
        """U1, the sites that advertised keys. Their signatures were verified in the share stage."""
        self._cohort = self._cohort or self._read_cohort(self.state.keys, check=False)
        return self._cohort

    def _read_cohort(self, messages: tuple[bytes, ...], *, check: bool) -> Cohort:
        return _cohort_in(self.state.config, self.state.roster, self.authority, messages, check)

    def _sharers(self) -> tuple[str, ...]:
        return tuple(SharesHeader.decode(header).site for header in self.state.headers)

    def _agreement(self, cohort: Cohort) -> bytes:
        state = self.state
        return agreement_context(
            session_model_id(cohort.sid, state.model),
            config_hash(state.config),
            state.model,
            sharers_hash(self._sharers()),
            state.survivors,
        )


@cache_public(1)
def _roster_in(data: bytes, authority: bytes) -> Roster:
    return read_roster(data, authority=authority)


@cache_public(1)
def _cohort_in(config: bytes, roster: bytes, authority: bytes, messages: tuple[bytes, ...], check: bool) -> Cohort:
    return read_cohort(decode_config(config), config_hash(config), _roster_in(roster, authority), messages, check=check)
