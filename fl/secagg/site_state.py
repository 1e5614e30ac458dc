"""The state of a ``SiteSession`` between two messages, with its encryption (sealing) and erasure.

Flower handles every message in a separate process, so the state must leave the process. It only does so encrypted,
with a key that is held elsewhere in the site's memory (``SiteSession.seal``).
"""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from fl.config.fields import field_values
from fl.secagg.errors import SealError
from fl.secagg.shamir import SHARE_BYTES, Random

STAGE_ENDED = 99
"""The stage of a session that ended or failed."""

LABEL = b"fl-secagg/v1 site session"
NONCE_BYTES = 12


@dataclasses.dataclass(slots=True)
class SiteState:
    """The complete state of a session.

    Secrets are bytearrays, so that they can be overwritten; copies that Python or a library made in passing cannot.
    """

    stage: int = 0
    """The next message's index in ``STAGES``; ``STAGE_ENDED`` after the last or a failed one."""

    config: bytes = b""
    roster: bytes = b""
    advertisement: bytes = b""
    keys: tuple[bytes, ...] = ()
    """All advertisements, as received."""

    headers: tuple[bytes, ...] = ()
    """The headers of the sites that dealt shares, as received."""

    model: bytes = b""
    survivors: tuple[str, ...] = ()
    mask_private: bytearray = dataclasses.field(default_factory=bytearray, repr=False)
    channel_private: bytearray = dataclasses.field(default_factory=bytearray, repr=False)
    self_secret: bytearray = dataclasses.field(default_factory=bytearray, repr=False)
    nonce: bytearray = dataclasses.field(default_factory=bytearray, repr=False)
    shares: dict[str, bytearray] = dataclasses.field(default_factory=dict, repr=False)
    """This site's shares by dealer: that of the self mask, then that of the mask key."""
    channels: dict[str, bytearray] = dataclasses.field(default_factory=dict, repr=False)
    """The channel secret shared with each site, cached from the share stage until the mask stage."""

    def erase(self) -> None:
        """Overwrite the secrets and end the session."""
        own_secrets = (self.mask_private, self.channel_private, self.self_secret, self.nonce)
        for secret in (*own_secrets, *self.shares.values(), *self.channels.values()):
            secret[:] = bytes(len(secret))
        self.shares, self.channels = {}, {}
        self.stage = STAGE_ENDED

    def encode(self) -> bytes:
        """Serialise the state, including its secrets."""
        return json.dumps(field_values(self), default=lambda data: data.hex()).encode()

    @classmethod
    def decode(cls, data: bytes) -> SiteState:
        """Parse the output of ``encode``."""
        document = json.loads(data)
        secrets = ("mask_private", "channel_private", "self_secret", "nonce")
        values: dict[str, Any] = {"stage": document["stage"], "survivors": tuple(document["survivors"])}
        values |= {name: bytearray.fromhex(document[name]) for name in secrets}
        values |= {name: bytes.fromhex(document[name]) for name in ("config", "roster", "advertisement", "model")}
        values |= {name: tuple(bytes.fromhex(item) for item in document[name]) for name in ("keys", "headers")}
        for name in ("shares", "channels"):
            values[name] = {site: bytearray.fromhex(secret) for site, secret in document[name].items()}
        return cls(**values)

    def share_of(self, dealer: str, *, of_self_mask: bool) -> bytes:
        """Return one of a dealer's two shares."""
        share_pair = self.shares[dealer]
        return bytes(share_pair[:SHARE_BYTES] if of_self_mask else share_pair[SHARE_BYTES:])


def seal(state: SiteState, key: bytes, random: Random) -> bytes:
    """Encrypt a state with AES-256-GCM and a random nonce."""
    nonce = random(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, state.encode(), LABEL)


def open_sealed(key: bytes, data: bytes) -> SiteState:
    """Decrypt the output of ``seal``.

    Raises:
        SealError: If the key is wrong or the bytes were modified.
    """
    try:
        return SiteState.decode(AESGCM(key).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], LABEL))
    except (InvalidTag, ValueError) as err:
        raise SealError(
            "the stored session cannot be decrypted with this key", hint="the site waits for the next attempt"
        ) from err
