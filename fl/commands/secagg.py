"""``fl site key`` creates a key, and ``fl run verify`` verifies the receipts of secure rounds offline."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl import console
from fl.commands.options import AsJson
from fl.secagg.identity import Identity, fingerprint
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import parse_roster, read_roster
from fl.secagg.storage import read_identity, read_public_key, read_roster_file, write_private_key
from fl.system.files.file_errors import reading


def key(
    path: Annotated[Path, typer.Argument(help="The private key file; created if it does not exist.")],
    as_json: AsJson = False,
) -> None:
    """Create or read a site's identity key; print its public key."""
    if not path.exists():
        write_private_key(path, Ed25519PrivateKey.generate())
        console.say(f"wrote {path}; it never leaves this site")
    identity: Identity = read_identity(path, path.stem)
    if as_json:
        console.print_json({"key": identity.public.hex(), "fingerprint": fingerprint(identity.public)})
    else:
        console.say(f"fingerprint {fingerprint(identity.public)}; fl server roster add SITE KEY, with this key:")
        console.out.print(identity.public.hex(), markup=False, soft_wrap=True)


def verify(
    receipt: Annotated[Path, typer.Argument(help="A round's receipt.")],
    roster: Annotated[Path, typer.Option("--roster", help="The signed roster of that round.")],
    authority: Annotated[
        str | None, typer.Option(help="The pinned public roster signing key: 64 hex digits, or a file.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Verify a round's receipt offline, and list what it proves."""
    with reading(receipt):
        data = receipt.read_bytes()
    roster_data = read_roster_file(roster)
    pinned = read_public_key(authority) if authority else parse_roster(roster_data).authority
    findings = verify_receipt(data, read_roster(roster_data, authority=pinned), roster_data)
    if as_json:
        console.print_json({**findings.as_dict(), "authority": pinned.hex(), "authority_pinned": bool(authority)})
        return
    for sentence in findings.in_words():
        console.out.print(sentence, markup=False)
    if not authority:
        console.say(
            f"the roster is signed by key {fingerprint(pinned)}: compare this fingerprint with a trusted copy, "
            "or pass the key as --authority"
        )
