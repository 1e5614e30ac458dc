"""The site side of secure aggregation: runs ``fl.secagg.site`` with the site's keys, policy, ledger and training.

``fl.worker.worker`` calls it for each stage. Flower handles each message in a separate process, so between messages the
session is stored as an encrypted blob in the run's ``Context``. Its key is derived from the site's identity key, a
file that only its owner can read. The ledger is written before a reply is sent. A byte-identical repeated request gets
the same reply again. That reveals nothing new, and a server that crashed while replies were in flight depends on it.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import math
import time
from collections.abc import Callable, Iterable, MutableMapping
from pathlib import Path

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fl.arrays import Arrays, Layout, named_blocks
from fl.causes import Cause
from fl.data import data_warnings
from fl.policy.owner_policy import OwnerPolicy
from fl.privacy.terms import Terms
from fl.protocol.port import EVALUATION, Failure, Reply, Request
from fl.protocol.release import Release
from fl.secagg import differencing
from fl.secagg.config import RoundConfig, schema_hash
from fl.secagg.driver import SiteFiles, answer
from fl.secagg.errors import ModelMismatchError, PolicyDifferenceError, PolicyError, RangeError, WeightError
from fl.secagg.local import LocalModel, LocalUpdate
from fl.secagg.local import Reply as SiteReply
from fl.secagg.policy import SitePolicy
from fl.secagg.profiles import Vector
from fl.secagg.storage import AUTHORITY, IDENTITY, read_identity, read_public_key
from fl.secagg.vector_file import VectorFile
from fl.system.files import write_atomic
from fl.system.files.digests import DIGESTS, Algorithm
from fl.system.files.hashes import raw_digest

LEDGER = "ledger.json"
RECEIPTS_RETAINED = 100


@dataclasses.dataclass(frozen=True, slots=True)
class SecureSite:
    """A site's files and session state for secure aggregation.

    Attributes:
        directory: Contains ``identity.key``, ``authority.pub`` (the pinned roster signing key) and optionally
            ``policy.toml``. ``ledger.json`` and ``receipts/`` are created in it.
        memory: Persists between messages, but not across a restart of the site.
        has_public_rounding: Whether the stochastic rounding follows from the request's seed, so that a simulation can
            repeat it. It is for test data only. Masks and privacy noise are always secret.
    """

    directory: Path
    memory: MutableMapping[str, bytes]
    has_public_rounding: bool = False

    @property
    def ledger(self) -> Path:
        """The path of the secure aggregation ledger."""
        return self.directory / LEDGER

    def derive_key(self, site: str, purpose: bytes) -> bytes:
        """Derive the key that encrypts one kind of this site's stored secrets from its identity key."""
        secret = read_identity(self.directory / IDENTITY, site).key.private_bytes_raw()
        return HKDF(algorithm=SHA256(), length=32, salt=None, info=purpose).derive(secret)

    def policy(self) -> SitePolicy:
        """Load the owner's secure aggregation policy.

        Raises:
            ConfigError: If the file has an unknown key, or a value out of its range.
        """
        return OwnerPolicy.read(self.directory).secagg


def answer_securely(
    site: str,
    secure: SecureSite,
    request: Request,
    payload: bytes,
    arrays: Arrays | None,
    train: Callable[[Arrays], LocalUpdate],
    subjects: tuple[str, ...] = (),
    terms: Terms | None = None,
    noise_key: bytes | None = None,
    *,
    policy: SitePolicy | None = None,
    on_accepted: Callable[[RoundConfig, tuple[str, ...], bytes], None] | None = None,
    on_pair_key: Callable[[str, bytes], None] | None = None,
    write_vector: Callable[[Iterable[Vector], Algorithm], VectorFile] | None = None,
    finish: Callable[[RoundConfig, LocalUpdate], LocalUpdate] = lambda config, update: update,
    dataset: str = "",
    is_update: bool = False,
    evaluates: Arrays | None = None,
    approved: tuple[str, ...] = (),
) -> Reply:
    """Answer one stage. If the protocol refuses it, the reply's ``release`` has the reason.

    Args:
        site: This site's id.
        secure: The site's keys and session state.
        request: The request.
        payload: The server's message.
        arrays: The global model, in the mask stage.
        train: Computes the update from the model; called once, after all checks have passed.
        subjects: What the sum is about, unless it is an update; see ``fl.secagg.differencing``.
        terms: The privacy terms, if ``train`` returns a private sum.
        noise_key: See ``LocalModel``.
        policy: The owner's policy, if the caller has already read it.
        on_accepted: See ``LocalModel``. It always gets the model's BLAKE3, so that attempts can be compared.
        on_pair_key: See ``LocalModel``.
        write_vector: See ``LocalModel``.
        finish: Adapts the result of ``train`` to the configuration that the protocol has accepted.
        dataset: The dataset's name. Together with a model, it is the subject of an update and of metrics.
        is_update: Whether the sum has an exact update.
        evaluates: The model whose exact metrics the sum has, if any.
        approved: See ``SiteSession``.

    Raises:
        FLError: If a file is missing or training fails; no reply was produced.
    """
    memory = secure.memory
    if request.stage == "forget":
        memory.clear()
        return Reply(site=site, request=request)
    request_digest = hashlib.sha256(payload).digest()
    if memory.get("asked") == request_digest:  # a repeated request gets the same reply
        return Reply(site=site, request=request, payload=memory["answer"])
    if request.stage != "advertise" and "session" not in memory:
        failure = Failure(code="session_lost", reason="the site has restarted since the round began")
        return Reply(site=site, request=request, failure=failure)

    directory = secure.directory
    files = SiteFiles(
        site=site,
        key=directory / IDENTITY,
        ledger=secure.ledger,
        authority=read_public_key(str(directory / AUTHORITY)),
        policy=policy or secure.policy(),
        approved=approved,
    )
    sealed = memory.get("session")
    memory.clear()  # even if it fails, this stage is never answered twice from the same session

    model = None
    if request.stage == "mask" and arrays is not None:
        digest_with = functools.cache(functools.partial(_model_digest, arrays))
        layout = Layout.of(arrays)
        accepted: list[RoundConfig] = []
        if is_update:
            subjects = (differencing.training_subject(differencing.UPDATE, dataset, digest_with("blake3")),)
        if evaluates is not None:
            digest = digest_with("blake3") if evaluates is arrays else _model_digest(evaluates, "blake3")
            subjects += (differencing.training_subject(differencing.METRICS, dataset, digest),)

        def accept(config: RoundConfig, cohort: tuple[str, ...], _: bytes) -> None:
            _check_layout(config, layout)
            accepted.append(config)
            if on_accepted:
                on_accepted(config, cohort, digest_with("blake3"))

        model = LocalModel(
            digest=b"",
            digest_with=digest_with,
            schema=schema_hash(layout.entries),
            train=lambda: finish(accepted[0], train(arrays)),
            subjects=subjects,
            terms=terms,
            noise_key=noise_key,
            rounding_key=_public_rounding_key(request, site) if secure.has_public_rounding else None,
            on_accepted=accept,
            on_pair_key=on_pair_key,
            write_vector=write_vector,
        )

    state_key = secure.derive_key(site, b"fedfleet sealed session")
    reply, session = answer(files, payload, sealed=sealed, state_key=state_key, model=model)
    _remember(memory, reply, session, request_digest)
    if reply.receipt:
        _store_receipt(directory / "receipts", request, reply.receipt)
    exposure = reply.refused.exposure if isinstance(reply.refused, PolicyDifferenceError) else None
    refusal = Release(request="", refusal=reply.refused.message, exposure=exposure) if reply.refused else None
    if reply.withheld:
        names = ", ".join(dict.fromkeys(name.removeprefix(EVALUATION) for name in reply.withheld))
        data_warnings.log_once(f"site {site}: the run does not ask for these metrics: {names:.500}")
    return Reply(
        site=site,
        request=request,
        payload=reply.payload,
        vector=reply.vector,
        refusal_cause=refusal_cause(reply.refused),
        release=refusal,
    )


def refusal_cause(err: BaseException | None) -> Cause | None:
    """Return the cause of a refusal of the protocol, if it is about the ranges or the cap."""
    if isinstance(err, RangeError):
        return Cause.OUT_OF_RANGE
    if isinstance(err, WeightError):
        return Cause.OVER_CAP
    return Cause.RANGES if isinstance(err, PolicyError) and err.key == "secagg.max_clip" else None


def _public_rounding_key(request: Request, site: str) -> bytes:
    return hashlib.sha256(f"rounding {request.seed} {site}".encode()).digest()


def _check_layout(config: RoundConfig, layout: Layout) -> None:
    # With sizes of its choice, the centre could make a decline or a mean square depend on any single element.
    depends_on_sizes = config.may_be_declined or config.thin
    if depends_on_sizes and config.sizes != tuple(math.prod(shape) for _, shape in layout.entries):
        raise ModelMismatchError(
            "the global model's tensors differ from those in the configuration", code="layout_differs"
        )


def _remember(memory: MutableMapping[str, bytes], reply: SiteReply, session: bytes, request_digest: bytes) -> None:
    """Store the sealed session for the next stage, and the reply for a repetition of this one."""
    if reply.refused:  # which ends the session
        return
    if reply.receipt is None:  # so does a receipt
        memory["session"] = session
    if reply.vector is None:  # a masked vector is too large for the context
        memory["asked"] = request_digest
        memory["answer"] = reply.payload


def _model_digest(arrays: Arrays, algorithm: Algorithm) -> bytes:
    """Return the model's ``vector_digest`` without holding the model in memory."""
    digest = DIGESTS[algorithm]()
    for _, block in named_blocks(arrays):
        digest.update(block.astype("<f4", copy=False).data.cast("B"))
    return raw_digest(digest.hexdigest())


def _store_receipt(directory: Path, request: Request, receipt: bytes) -> None:
    """Store a receipt under the current time, and delete all but the newest ``RECEIPTS_RETAINED``."""
    directory.mkdir(exist_ok=True)
    write_atomic(directory / f"{time.time_ns()}-round-{request.round}.json", receipt)
    for old in sorted(directory.glob("*.json"))[:-RECEIPTS_RETAINED]:
        old.unlink()
