"""The roster: the signed list of sites and their identity keys. The server must not hold the roster signing key.

A roster is a JSON document followed by one line ``signature <hex>``; the signature covers the received bytes before
that line. Sites pin the public half of the signing key (called ``authority`` in code and files) and refuse a version
older than one they have seen, so a server can neither invent a site nor restore a revoked one.
"""

from __future__ import annotations

import dataclasses
import datetime
import json
from collections.abc import Mapping
from typing import Any

from fl.config import SITE_NAME
from fl.secagg.documents import sign_document, text_of, verify_document
from fl.secagg.encoding import H
from fl.secagg.errors import (
    RosterError,
    RosterExpiredError,
    RosterRollbackError,
    RosterSignatureError,
    RosterSiteError,
    SignatureError,
)
from fl.secagg.identity import Identity, fingerprint
from fl.system.text import one_line

FORMAT = "fl-roster/v1"
LABEL = "roster"
MAX_BYTES = 4 << 20

CLOCK_TOLERANCE_S = 86_400
"""The clocks of the signer, the server and the sites may differ by a day."""


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """One site of the roster."""

    key: bytes
    """Its Ed25519 public key, 32 bytes."""

    epoch: int
    """The roster version in which this key appeared."""

    revoked: bool = False
    """Whether it may no longer take part."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Roster:
    """A roster's content."""

    version: int
    """Incremented each time the roster is signed."""

    authority: bytes
    """The public half of the roster signing key, 32 bytes."""

    issued_s: int
    """The Unix time at which it was signed."""

    expires_s: int
    """The Unix time at which it expires."""

    sites: Mapping[str, Entry]
    """By site id."""

    def active(self) -> list[str]:
        """Return the sites that are not revoked, sorted."""
        return sorted(site for site, entry in self.sites.items() if not entry.revoked)

    def key_of(self, site: str) -> bytes:
        """Return the identity key of a site.

        Raises:
            RosterSiteError: If the site is missing or revoked.
        """
        entry = self.sites.get(site)
        if entry is None:
            raise RosterSiteError(
                f"the site {site} is not in the roster",
                hint=f"fl server roster add {site} KEY, then fl server roster sign-file",
                code="site_unknown",
            )
        if entry.revoked:
            raise RosterSiteError(f"the site {site} was revoked in the roster", code="site_revoked")
        return entry.key

    def check_time(self, now_s: float) -> None:
        """Refuse a roster that is out of date, with a day's tolerance for clocks that differ.

        Raises:
            RosterExpiredError: If it is expired or from the future.
        """
        if now_s > self.expires_s + CLOCK_TOLERANCE_S:
            raise RosterExpiredError(
                f"the roster expired on {iso(self.expires_s)}",
                hint="fl server roster sign, with the roster signing key",
            )
        if now_s < self.issued_s - CLOCK_TOLERANCE_S:
            raise RosterExpiredError(
                f"the roster was signed on {iso(self.issued_s)}, which is in the future",
                hint="set this machine's clock",
                code="roster_in_future",
            )

    def body(self) -> bytes:
        """Serialise the roster as JSON, without a signature."""
        sites = {
            site: {"key": entry.key.hex(), "epoch": entry.epoch, "revoked": entry.revoked}
            for site, entry in sorted(self.sites.items())
        }
        document = {
            "format": FORMAT,
            "version": self.version,
            "authority": self.authority.hex(),
            "issued": iso(self.issued_s),
            "expires": iso(self.expires_s),
            "sites": sites,
        }
        return json.dumps(document, indent=1, ensure_ascii=True).encode()


def roster_hash(data: bytes) -> bytes:
    """Hash the roster's received bytes; a session is bound to this hash."""
    return H("roster", data)


def sign_roster(roster: Roster, authority: Identity) -> bytes:
    """Serialise and sign a roster.

    Raises:
        RosterSignatureError: If the key is not the one that the roster names.
    """
    if authority.public != roster.authority:
        raise RosterSignatureError(
            f"the roster names the signing key {fingerprint(roster.authority)}, "
            f"but this key is {fingerprint(authority.public)}",
            code="wrong_signing_key",
        )
    return sign_document(roster.body(), authority, LABEL)


def read_roster(data: bytes, *, authority: bytes) -> Roster:
    """Verify and parse a signed roster.

    Args:
        data: Its bytes as received.
        authority: The pinned public key.

    Raises:
        RosterSignatureError: If it is unsigned, modified, or signed with a different key.
        RosterError: If it is malformed.
    """
    if text_of(data) == data:
        raise RosterSignatureError(
            "the roster is not signed",
            hint="fl server roster sign-file, with the roster signing key",
            code="roster_unsigned",
        )
    try:
        body = verify_document(data, authority, "the roster signing key", LABEL)
    except SignatureError as err:
        raise RosterSignatureError(
            f"the roster is not signed with the pinned key {fingerprint(authority)}", code="not_pinned_key"
        ) from err
    roster = parse_roster(body)
    if roster.authority != authority:
        raise RosterSignatureError("the roster names a different signing key than the one that signed it")
    return roster


def parse_roster(data: bytes) -> Roster:
    """Parse a roster or an unsigned draft, without verifying a signature.

    Raises:
        RosterError: If it is malformed.
    """
    body = text_of(data)
    if len(body) > MAX_BYTES:
        raise RosterError(f"the roster has {len(body)} bytes, the limit is {MAX_BYTES}")
    try:
        document = json.loads(body)
        if document.pop("format") != FORMAT:
            raise ValueError("another format")
        roster = Roster(
            version=_natural(document.pop("version")),
            authority=_key(document.pop("authority")),
            issued_s=_seconds(document.pop("issued")),
            expires_s=_seconds(document.pop("expires")),
            sites={name: _entry(name, entry) for name, entry in document.pop("sites").items()},
        )
        if document:
            raise ValueError(f"unknown keys {sorted(document)}")
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as err:
        cause = one_line(str(err), 120) or type(err).__name__
        raise RosterError(f"not a roster of the format {FORMAT}: {cause}") from err
    keys = [entry.key for entry in roster.sites.values()]
    if len(set(keys)) != len(keys):
        raise RosterError("two sites of the roster have the same key")
    return roster


def check_newer(roster: Roster, digest: bytes, *, seen_version: int, seen_digest: bytes) -> None:
    """Refuse a roster that was rolled back.

    Raises:
        RosterRollbackError: If a newer version was seen, or another roster under this version.
    """
    if roster.version < seen_version:
        raise RosterRollbackError(
            f"the roster has version {roster.version}, but version {seen_version} was seen before"
        )
    if roster.version == seen_version and seen_digest and digest != seen_digest:
        raise RosterRollbackError(
            f"a different roster with version {roster.version} was seen before", code="roster_forked"
        )


def iso(seconds: float) -> str:
    """Format a Unix time as ISO 8601 in UTC."""
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _seconds(text: Any) -> int:
    if len(text) == len("2026-01-31T12:00:00Z") and text[4::3] == "--T::Z":  # a process's first strptime is slow
        return int(datetime.datetime.fromisoformat(text).timestamp())
    return int(datetime.datetime.strptime(text, "%Y-%m-%dT%H:%M:%S%z").timestamp())


def _key(text: Any) -> bytes:
    key = bytes.fromhex(text)
    if len(key) != 32:
        raise ValueError("a key has 32 bytes")
    return key


def _natural(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError("not a non-negative integer")
    return value


def _entry(name: str, entry: Any) -> Entry:
    if not SITE_NAME.fullmatch(name):
        raise ValueError("a site's id has letters, digits, dots, dashes and underscores")
    if not isinstance(entry["revoked"], bool):
        raise ValueError("revoked is true or false")
    return Entry(_key(entry["key"]), _natural(entry["epoch"]), entry["revoked"])
