"""What a site's driver hands to a session, and what it gets back."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from fl.privacy.terms import Terms
from fl.secagg.errors import SecAggError
from fl.secagg.profiles import Vector
from fl.updates import LocalUpdate

__all__ = ["LocalModel", "LocalUpdate", "Reply"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LocalModel:
    """The global model as this site received it, and how to train from it."""

    digest: bytes
    """Its ``vector_digest``, computed here."""

    schema: bytes
    """``schema_hash`` of its names and shapes."""

    train: Callable[[], LocalUpdate]
    """Called once, after every check of the stage has passed."""

    subjects: tuple[str, ...] = ()
    """What the sum will be about, if it answers a question about data: see ``Ledger.check_company``."""

    terms: Terms | None = None
    """The terms of privacy on which ``train`` answers, and pays; they must be those of the proposal."""

    noise_key: bytes | None = dataclasses.field(default=None, repr=False)
    """32 secret bytes for the noise of this one vector; without them the session draws some."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """A site's answer.

    Attributes:
        payload: The message.
        vector: The masked vector beside it, at the mask stage: shape ``(P + trailer,)``.
        receipt: What the site keeps of the round, at the last stage: a signed JSON document.
        refused: Whether the message is a refusal.
    """

    payload: bytes
    vector: Vector | None = None
    receipt: bytes | None = None
    refused: SecAggError | None = None
