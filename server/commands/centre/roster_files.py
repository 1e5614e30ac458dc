"""``fl server roster``: manages the signed list of sites that may take part in secure aggregation.

``add`` and ``remove`` leave the roster unsigned; ``sign-file`` increments its version and signs it. The roster can
therefore be edited anywhere. Only ``init`` and ``sign-file`` need the signing key, which should be kept off the server.
"""

from __future__ import annotations

import dataclasses
import re
import time
from pathlib import Path
from typing import Annotated

import typer
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl import console
from fl.commands.options import AsJson, PasswordFile
from fl.config import check_site_name
from fl.errors import ConfigError, FLError
from fl.secagg.documents import text_of
from fl.secagg.errors import RosterSiteError
from fl.secagg.identity import Identity, fingerprint
from fl.secagg.roster import Entry, Roster, iso, parse_roster, read_roster, sign_roster
from fl.secagg.roster_review import compare, read_record, record_file
from fl.secagg.storage import read_identity, read_public_key, read_roster_file, write_private_key
from fl.system.files import write_atomic
from fl.system.files.file_errors import reading
from fl.system.text import counted

DAY_S = 86_400

File = Annotated[Path, typer.Option("--roster", help="The roster file.")]
Key = Annotated[Path, typer.Option("--key", help="The private roster signing key.")]
_Site = Annotated[str, typer.Argument(help="The site ID.")]
_Days = Annotated[int, typer.Option(help="Validity period in days.")]

ROSTER = Path("fleet.roster")
KEY = Path("roster-authority.key")


def init(roster: File = ROSTER, key: Key = KEY, password_file: PasswordFile = None, days: _Days = 365) -> None:
    """Create a signing key and an empty, signed roster.

    Keep the key off the centre.
    """
    if roster.exists():
        raise ConfigError(f"{roster} exists", hint="fl server roster show")
    authority = Identity("authority", Ed25519PrivateKey.generate())
    write_private_key(key, authority.key, password(password_file))
    now_s = int(time.time())
    empty = Roster(version=1, authority=authority.public, issued_s=now_s, expires_s=now_s + days * DAY_S, sites={})
    data = sign_roster(empty, authority)
    write_atomic(roster, data)
    write_atomic(record_file(key), data)
    _write_public_key(key, authority.public)
    console.say(f"the key's fingerprint is {fingerprint(authority.public)}")
    console.say(f"wrote {roster} and the roster signing key {key}; sites pin this public key:")
    console.out.print(authority.public.hex(), markup=False, soft_wrap=True)


def add(
    site: _Site,
    public_key: Annotated[str, typer.Argument(metavar="KEY", help="Its public key: 64 hex digits, or a file.")],
    roster: File = ROSTER,
) -> None:
    """Add a site to a roster file, or replace its key.

    Sign the file afterwards.
    """
    check_site_name(site)
    content = parse_roster(read_roster_file(roster))
    public = read_public_key(public_key)
    for other, entry in content.sites.items():
        if entry.key == public and other != site:
            raise RosterSiteError(f"site {other} already has this key")
    sites = {**content.sites, site: Entry(public, content.version + 1)}
    _write_draft(roster, dataclasses.replace(content, sites=sites))
    console.say(f"added {site} with key {fingerprint(public)}; now run fl server roster sign-file")


def remove(site: _Site, roster: File = ROSTER) -> None:
    """Revoke a site in a roster file.

    The entry is kept, so that the site cannot return unnoticed. Sign the file afterwards.
    """
    content = parse_roster(read_roster_file(roster))
    content.key_of(site)
    sites = {**content.sites, site: dataclasses.replace(content.sites[site], revoked=True)}
    _write_draft(roster, dataclasses.replace(content, sites=sites))
    console.say(f"revoked {site}; now run fl server roster sign-file")


def sign_file(
    roster: File = ROSTER,
    key: Key = KEY,
    password_file: PasswordFile = None,
    days: Annotated[int, typer.Option(min=1, help="Validity period in days.")] = 365,
) -> None:
    """Sign a roster file as its next version, without any confirmation."""
    content = parse_roster(read_roster_file(roster))
    authority = read_identity(key, "authority", password(password_file))
    now_s = int(time.time())
    content = dataclasses.replace(content, version=content.version + 1, issued_s=now_s, expires_s=now_s + days * DAY_S)
    data = sign_roster(content, authority)
    write_atomic(roster, data)
    try:
        _update_record(key, content, data)
    except FLError as err:  # scripts may keep the key on a read-only volume
        console.warn(f"the record of the last signed roster was not updated: {err.message}")
    console.say(
        f"signed version {content.version} with {counted(len(content.active()), 'site')}, valid until "
        f"{iso(content.expires_s)}; send {roster} to the centre"
    )


def show(
    roster: File = ROSTER,
    authority: Annotated[str | None, typer.Option(help="The pinned public key: 64 hex digits, or a file.")] = None,
    as_json: AsJson = False,
) -> None:
    """List the sites of a roster file, and verify its signature."""
    data = read_roster_file(roster)
    content = parse_roster(data)
    signed = text_of(data) != data
    if signed or authority:
        content = read_roster(data, authority=read_public_key(authority) if authority else content.authority)
    if as_json:
        console.print_json(
            {
                "version": content.version,
                "signed": signed,
                "authority": content.authority.hex(),
                "issued": iso(content.issued_s),
                "expires": iso(content.expires_s),
                "sites": {
                    site: {"key": entry.key.hex(), "epoch": entry.epoch, "revoked": entry.revoked}
                    for site, entry in sorted(content.sites.items())
                },
            }
        )
        return
    rows = [
        (site, fingerprint(entry.key), str(entry.epoch), "revoked" if entry.revoked else "active")
        for site, entry in sorted(content.sites.items())
    ]
    console.print_table(["site", "key", "since version", "state"], rows)
    state = f"version {content.version}, valid until {iso(content.expires_s)}" if signed else "not signed yet"
    console.out.print(f"{state}; signing key {fingerprint(content.authority)}", markup=False)
    if signed and not authority:
        console.say("compare the signing key's fingerprint with one that you received through a trusted channel")


def _write_public_key(key: Path, public: bytes) -> None:
    """Write the public key beside the private one, without a newline, which Helm's ``--set-file`` would keep."""
    file = key.with_name(f"{key.name.removesuffix('.key')}.pub")
    if file.exists() and not re.fullmatch(rb"([0-9a-f]{64})?", file.read_bytes().strip()):
        console.warn(f"the public key was not written to {file}, which has other content")
        return
    write_atomic(file, public.hex())
    console.say(f"wrote the public key to {file}")


def _update_record(key: Path, signed: Roster, data: bytes) -> None:
    """Record a signed roster, and list the changes, which ``fl server roster sign`` trusts from now on."""
    record = read_record(key, signed.authority)
    if record and record.version > signed.version:
        raise ConfigError(f"this key has already signed version {record.version}, and sites refuse an older one")
    for change in compare(record, signed):
        if change.is_removal:
            console.say(f"{change.site} leaves the roster")
        else:
            console.say(f"{change.site} {change.kind.value}: {fingerprint(signed.key_of(change.site))}")
    write_atomic(record_file(key), data)


def password(path: Path | None) -> bytes | None:
    if path is None:
        return None
    with reading(path):
        return path.read_bytes().strip()


def _write_draft(path: Path, roster: Roster) -> None:
    write_atomic(path, roster.body() + b"\n")
