"""Derives the next roster from the signer's own record and a centre's untrusted draft.

The draft contributes only the active sites with their keys, and a bounded version. Epochs, revoked entries and dates
are never copied from it. Every difference in the active sites is a ``Change`` that the signer must confirm.
"""

from __future__ import annotations

import dataclasses
import enum
from pathlib import Path

from fl.secagg.errors import RosterError, RosterSignatureError
from fl.secagg.identity import fingerprint
from fl.secagg.roster import CLOCK_TOLERANCE_S, Entry, Roster, read_roster
from fl.secagg.storage import read_roster_file


class Kind(enum.Enum):
    """How a site differs from the last signed roster; the value follows its ID in a message."""

    NEW = "is new"
    CHANGED = "has a DIFFERENT KEY"
    RETURNED = "was REVOKED, and returns with a new key"
    REVIVED = "was REVOKED, and returns with the REVOKED KEY"
    REVOKED = "is revoked at the centre"
    MISSING = "is missing from the draft, which may be from a restored centre or ANOTHER FEDERATION"


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """A site that enters or leaves the roster, or whose key changes."""

    site: str
    kind: Kind

    @property
    def is_removal(self) -> bool:
        """Whether the site leaves the roster."""
        return self.kind in (Kind.REVOKED, Kind.MISSING)


def record_file(key: Path) -> Path:
    """Return the file with the last roster that a key signed. All links to a key share it."""
    target = key.resolve() if key.is_symlink() else key
    return target.with_name(f"{target.name}.signed")


def read_record(key: Path, authority: bytes) -> Roster | None:
    """Return the last roster that a key signed, if there is a record; raise ``RosterError`` if it is damaged."""
    file = record_file(key)
    if not file.exists():
        return None
    try:
        return read_roster(read_roster_file(file), authority=authority)
    except RosterError as err:
        raise RosterError(
            f"cannot use {file}: {err.message}",
            hint="restore it from a backup, or delete it and confirm every site again",
            code="record_damaged",
        ) from err


def compare(before: Roster | None, draft: Roster) -> list[Change]:
    """Return the differences in the active sites."""
    entries = before.sites if before else {}
    changes = []
    for site in draft.active():
        entry = entries.get(site)
        if entry is None:
            changes.append(Change(site, Kind.NEW))
        elif entry.key != draft.key_of(site):
            changes.append(Change(site, Kind.RETURNED if entry.revoked else Kind.CHANGED))
        elif entry.revoked:
            changes.append(Change(site, Kind.REVIVED))
    for site in before.active() if before else ():
        if site not in draft.sites:
            changes.append(Change(site, Kind.MISSING))
        elif draft.sites[site].revoked:
            changes.append(Change(site, Kind.REVOKED))
    return changes


def review(
    draft: Roster, installed: bytes, record: Roster | None, *, authority: bytes, now_s: int, life_s: int
) -> tuple[Roster, list[Change]]:
    """Return the roster to sign, and the changes to confirm first.

    Args:
        draft: The centre's draft.
        installed: The centre's signed roster, if any. It can add confirmations but never saves one, because the centre
            could present an old roster with a site that was revoked since.
        record: The last roster that this copy of the key signed.
        authority: The public half of the key.
        now_s: The signer's clock.
        life_s: The validity period.

    Raises:
        RosterError: If the draft is for another key, has an implausible version, or gives a site another's key.
    """
    if draft.authority != authority:
        raise RosterSignatureError(
            f"the centre's roster signing key is {fingerprint(draft.authority)}, but this is {fingerprint(authority)}",
            hint="check --key, and the centre: fl server whoami",
            code="wrong_signing_key",
        )
    changes = {change.site: change for change in compare(record, draft)}
    entries = dict(record.sites) if record else {}
    last_version = record.version if record else 0
    current = read_roster(installed, authority=authority) if installed else None
    if current and current.version >= last_version:  # another copy of the key may have signed it
        changes |= {change.site: change for change in compare(current, draft)}
        entries |= current.sites
        last_version = current.version

    # A restored centre continues from the Unix time. A higher version could exhaust the numbers that sites accept.
    if draft.version > max(last_version, now_s + CLOCK_TOLERANCE_S):
        raise RosterError(
            f"the draft's version is implausibly far above the last signed one, {last_version}",
            hint="check the clocks of this computer and the centre",
            code="version_too_high",
        )
    version = max(last_version, draft.version) + 1
    sites = _next_entries(entries, draft, version)
    roster = Roster(version=version, authority=authority, issued_s=now_s, expires_s=now_s + life_s, sites=sites)
    return roster, [changes[site] for site in sorted(changes)]


def _next_entries(before: dict[str, Entry], draft: Roster, version: int) -> dict[str, Entry]:
    owners = {entry.key: site for site, entry in before.items()}
    sites = {site: dataclasses.replace(entry, revoked=True) for site, entry in before.items()}
    for site in draft.active():
        key = draft.key_of(site)
        if owners.get(key, site) != site:
            raise RosterError(
                f"the draft gives {site} the key of {owners[key]}",
                hint=f"revoke {site}, and let it join with new keys",
                code="key_reused",
            )
        is_unchanged = key in owners and not before[site].revoked
        sites[site] = before[site] if is_unchanged else Entry(key, version)
    return sites
