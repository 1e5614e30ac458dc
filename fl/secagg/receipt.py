"""Receipts: the signed records of a round that the server and every site keep, and that can be verified offline.

A receipt contains the configuration, every site's signed keys, the sharers, the survivors, and the survivors'
agreement signatures. It proves which sites agreed to which sum, but not that their updates were honest.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any

from fl.config import to_dict
from fl.secagg.config import CUSTOM_APP, RoundConfig, config_hash, decode_config
from fl.secagg.documents import sign_document, text_of, verify_document
from fl.secagg.errors import ConsistencyError, MessageError
from fl.secagg.identity import Identity, fingerprint
from fl.secagg.messages import Agreement, agreement_context, ordered_names
from fl.secagg.parameters import Thresholds
from fl.secagg.roster import Roster, roster_hash
from fl.secagg.session import check_remaining, check_sharers, read_cohort, session_model_id, sharers_hash
from fl.system.text import counted

FORMAT = "fl-secagg-receipt/v1"
_BLAKE3_FORMAT = "fl-secagg-receipt/v2"
"""The format for a configuration with ``digest``, which applies to ``model`` and ``result``."""
LABEL = "receipt"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """The contents of a verified receipt.

    Attributes:
        role: ``site`` or ``server``.
        signer: The name of the party that signed it.
        config: The round's configuration.
        thresholds: The session's thresholds.
        sid: The session's id.
        cohort: Sites whose keys were in the session.
        survivors: Sites whose updates are in the sum.
        agreed: Sites that signed these survivors.
        model: Digest of the model that the updates are relative to.
        result: Digest of the mean update, in the server's receipt.
    """

    role: str
    signer: str
    config: RoundConfig
    thresholds: Thresholds
    sid: bytes
    cohort: tuple[str, ...]
    survivors: tuple[str, ...]
    agreed: tuple[str, ...]
    model: bytes
    result: bytes | None

    def in_words(self) -> list[str]:
        """Return sentences that state what the receipt proves and what it does not."""
        limits, config = self.thresholds, self.config
        subject = "The centre's receipt" if self.role == "server" else f"The receipt of site {self.signer}"
        key = f"key {fingerprint(bytes.fromhex(config.aggregator))}" if self.role == "server" else "its roster key"
        honest = limits.min_aggregate - limits.corrupt
        digest = "BLAKE3 digest" if config.digest else "digest"
        sentences = [
            f"{subject} is about round {config.round}, attempt {config.attempt}, of run {config.run_id}, and is "
            f"signed with {key}.",
            f"Proved: {limits.n} sites of the roster signed keys for exactly this configuration (profile "
            f"{config.profile}, {config.parameters} parameters).",
            f"Proved: {len(self.agreed)} of them signed, once each, that the sum covers exactly these "
            f"{len(self.survivors)} sites: {', '.join(self.survivors)}. {limits.threshold} signatures were needed, "
            "so no other set of sites can have collected enough.",
            f"Proved: they trained from the model with {digest} {self.model.hex()}.",
            f"It follows that each honest site's update was revealed only inside a sum with at least {honest} honest "
            f"updates, as long as at most {limits.corrupt} of the {limits.n} sites colluded with the centre.",
        ]
        if terms := config.terms:
            sentences.append(f"Proved: these sites agreed to noise for {terms.in_words()}, over the whole run.")
            if config.task == CUSTOM_APP and terms.protects != "site":
                sentences.append(
                    f"Not proved: that their app passed each {terms.protects} to clipped_sum only once, as required."
                )
        if self.result is not None:
            sentences.append(f"Claimed by the centre alone: the mean update has {digest} {self.result.hex()}.")
        sentences.append(
            "Not proved: that the updates were honest, that the centre used the sum as agreed, or what the sum "
            "itself reveals about the data."
        )
        return sentences

    def as_dict(self) -> dict[str, Any]:
        """Return the findings as plain data."""
        return {
            "role": self.role,
            "signer": self.signer,
            "run": self.config.run_id,
            "round": self.config.round,
            "attempt": self.config.attempt,
            "session": self.sid.hex(),
            "thresholds": dataclasses.asdict(self.thresholds),
            "cohort": list(self.cohort),
            "survivors": list(self.survivors),
            "agreed": list(self.agreed),
            "algorithm": self.config.algorithm,
            "model": self.model.hex(),
            "result": self.result.hex() if self.result else None,
            "privacy": to_dict(self.config.terms) if self.config.terms else None,
            "sentences": self.in_words(),
        }


def make_receipt(
    identity: Identity,
    *,
    config: bytes,
    roster: bytes,
    keys: Sequence[bytes],
    sharers: Sequence[str],
    survivors: Sequence[str],
    model: bytes,
    agreements: Sequence[bytes],
    role: str = "site",
    result: bytes | None = None,
) -> bytes:
    """Create a receipt signed by a site, or by the server with the digest of its result."""
    document = {
        "format": _format_for(config),
        "role": role,
        "signer": identity.name,
        "config": config.decode(),
        "roster": roster_hash(roster).hex(),
        "keys": [message.hex() for message in keys],
        "sharers": list(sharers),
        "survivors": list(survivors),
        "model": model.hex(),
        "agreements": [message.hex() for message in agreements],
        "result": result.hex() if result else None,
    }
    return sign_document(json.dumps(document, indent=1).encode(), identity, LABEL)


def _format_for(config: bytes) -> str:
    return _BLAKE3_FORMAT if "digest" in json.loads(config) else FORMAT


def verify_receipt(data: bytes, roster: Roster, roster_data: bytes) -> Findings:
    """Check a receipt against a roster whose own signature was checked before (``read_roster``).

    Raises:
        MessageError: If the data is not a receipt.
        ConsistencyError: If it refers to a different roster, or has too few agreements.
        SecAggError: If any other check fails, with the same subclass as in the protocol.
    """
    try:
        document: Mapping[str, Any] = json.loads(text_of(data))
        if document["format"] not in (FORMAT, _BLAKE3_FORMAT) or document["role"] not in ("site", "server"):
            raise ValueError("another format")
        role, signer = document["role"], str(document["signer"])
        config_bytes = str(document["config"]).encode()
        keys, agreements = (tuple(bytes.fromhex(item) for item in document[name]) for name in ("keys", "agreements"))
        sharers, survivors = (tuple(str(item) for item in document[name]) for name in ("sharers", "survivors"))
        model, named_roster = bytes.fromhex(document["model"]), str(document["roster"])
        result = bytes.fromhex(document["result"]) if document["result"] else None
    except (ValueError, KeyError, TypeError, RecursionError) as err:
        raise MessageError(f"not a receipt of the format {FORMAT} or {_BLAKE3_FORMAT}") from err
    config = decode_config(config_bytes)
    public = bytes.fromhex(config.aggregator) if role == "server" else roster.key_of(signer)
    verify_document(data, public, f"the {role} {signer}", LABEL)
    if not named_roster == config.roster == roster_hash(roster_data).hex():
        raise ConsistencyError(
            "the receipt refers to a different roster", hint="pass the roster file of that round", code="roster_differs"
        )
    digest = config_hash(config_bytes)
    cohort = read_cohort(config, digest, roster, keys)
    check_sharers(cohort, sharers)
    check_remaining(cohort, ordered_names(survivors, "survivors"), set(sharers), "survivors")
    context = agreement_context(session_model_id(cohort.sid, model), digest, model, sharers_hash(sharers), survivors)
    agreed = []
    for message in agreements:
        agreement = Agreement.decode(message)
        if agreement.site not in survivors or agreement.site in agreed:
            raise ConsistencyError(f"the site {agreement.site} agreed twice, or is not a survivor")
        agreement.check(roster.key_of(agreement.site), context)
        agreed.append(agreement.site)
    if len(agreed) < cohort.thresholds.threshold:
        raise ConsistencyError(
            f"{counted(len(agreed), 'site')} agreed, but {cohort.thresholds.threshold} are needed",
            code="too_few_agreed",
        )
    return Findings(
        role=role,
        signer=signer,
        config=config,
        thresholds=cohort.thresholds,
        sid=cohort.sid,
        cohort=cohort.sites,
        survivors=survivors,
        agreed=tuple(sorted(agreed)),
        model=model,
        result=result,
    )
