"""Copies a site's identity between its state directory, which may be deleted with the pod, and a Kubernetes Secret.

Used by ``fl site enrol`` and ``python -m edge.cluster``. The Secret holds ``site.toml``, keys, certificates, the
initial policy, the secure aggregation state, the privacy ledgers and the head of the egress log, which reveals a lost
log. The keys of an enrolment in progress are saved before they are sent to the centre, so that a pod killed just after
approval resumes with the same keys and the single-use token is not needed twice.
"""

from __future__ import annotations

import contextlib
import hashlib
import secrets
import zlib
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Protocol

import tomli_w

from edge.cluster.owner_files import INITIAL_POLICY, link_policy
from edge.home import Home
from edge.owner.egress import head_position
from edge.site_file import load_site, override
from fl.config import read_toml
from fl.errors import ConfigError
from fl.policy import loss
from fl.privacy.ledger import FILE, HEAD, is_ledger_file, ledger_paths
from fl.system.files import write_atomic
from fl.system.files.modes import restore_modes

EGRESS_HEAD = "egress-head.json"

FILES: Mapping[str, str] = {
    "site.toml": "site.toml",
    INITIAL_POLICY: INITIAL_POLICY,
    **{name.lstrip("."): name for name in loss.MARKERS},
    "transport.key": "keys/transport.key",
    "node.key": "keys/node.key",
    "conformance.token": "keys/conformance.token",
    "chain.pem": "certificates/chain.pem",
    "authorities.pem": "certificates/authorities.pem",
    "used-tokens": "certificates/used-tokens",
    "identity.key": "secagg/identity.key",
    "authority.pub": "secagg/authority.pub",
    "roster": "secagg/roster",
    "roster.json": "secagg/roster.json",
    "ledger.json": "secagg/ledger.json",
    EGRESS_HEAD: "egress/head.json",  # read before the ledgers, because it records their positions
    HEAD: f"secagg/{HEAD}",  # read before the ledger, which may then have more entries than it counts, never fewer
    FILE: f"secagg/{FILE}",
    "joining.token": "joining/token",
    "joining.transport.key": "joining/transport.key",
    "joining.node.key": "joining/node.key",
    "joining.identity.key": "joining/identity.key",
}
"""Maps each key of the Secret to its path in the state directory. Each population's ledger adds two keys."""

NEWER_ON_DISK = ("secagg/ledger.json", "secagg/roster", "secagg/roster.json", FILES[EGRESS_HEAD])
"""Files that, like the privacy ledgers, are newer in a surviving state directory, unless the volume is stale."""

MAX_LEDGER_BYTES = 512 * 1024
"""A Secret holds 1 MiB. Privacy ledgers beyond this total are not saved; a site that loses one refuses private runs."""

_MAX_TOTAL_BYTES = 1000 * 1000
_COMPRESSED = b"zlib\n"
_OMITTED = b"too large for the Secret\n"
"""Other forms of ``ledger.json``. No release reads them as an empty ledger, which would allow a second unmasking."""


class Store(Protocol):
    """Storage for the identity files, normally a Secret."""

    def read(self) -> dict[str, bytes]:
        """Return all files by name."""

    def write(self, files: Mapping[str, bytes]) -> None:
        """Replace all files."""


def restore(home: Home, store: Store) -> bool:
    """Restore the state directory from the store.

    Returns:
        Whether the site is enrolled, according to the store or the existing files.

    Raises:
        StorageError: If the state directory cannot be written.
    """
    stored = _expanded(store.read())
    stale = _stale_keys(home, stored)
    # The heads come last, so that a restore that is interrupted still finds a privacy ledger stale.
    for name, content in sorted(stored.items(), key=lambda item: item[0].endswith(".head")):
        if name not in FILES and not is_ledger_file(name):
            continue
        path = _path(home, name)
        is_newer = (is_ledger_file(name) or FILES[name] in NEWER_ON_DISK) and name not in stale
        if path.exists() and (is_newer or path.read_bytes() == content):
            continue
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(path, content, mode=0o600)
    return home.site_file.exists() and home.chain.exists()


def has_had_owners_policy(keys: Collection[str]) -> bool:
    """Return whether the Secret with these keys is of a site that has had a policy other than its initial one."""
    markers = {name.lstrip(".") for name in loss.MARKERS}
    return INITIAL_POLICY not in keys and not markers.isdisjoint(keys)


def _stale_keys(home: Home, stored: Mapping[str, bytes]) -> set[str]:
    """Return the keys whose file is further advanced in the store, because the site ran without this volume."""
    from fl.secagg.errors import SecAggError
    from fl.secagg.ledger import Ledger

    def on_disk(name: str) -> bytes:
        path = _path(home, name)
        return path.read_bytes() if path.exists() else b""

    def progress(content: bytes) -> dict[str, tuple[int, int, int, bool]]:
        return {run: (it.round, it.attempt, it.stage, it.revealed) for run, it in Ledger.decode(content).runs.items()}

    stale = set()
    for head in (name for name in stored if is_ledger_file(name) and name.endswith(".head")):
        with contextlib.suppress(ValueError):  # a damaged ledger stays, and the site reports it
            if int(stored[head].partition(b" ")[0]) > int(on_disk(head).partition(b" ")[0] or 0):
                stale |= {head, head.removesuffix(".head") + ".jsonl"}
    if head_position(stored.get(EGRESS_HEAD, b"")) > head_position(on_disk(EGRESS_HEAD)):
        stale.add(EGRESS_HEAD)
    with contextlib.suppress(SecAggError):
        ours = progress(on_disk("ledger.json"))
        if any(step > ours.get(run, ()) for run, step in progress(stored.get("ledger.json", b"")).items()):
            stale.add("ledger.json")
    return stale


def save(home: Home, store: Store) -> bool:
    """Save the identity files to the store if they changed, and return whether they did."""
    found = {name: path.read_bytes() for name, path in _paths(home).items() if _is_saved(path)}
    if "chain.pem" not in found:  # the fleet takes any key other than joining.* as a completed enrolment
        for name in (INITIAL_POLICY, "conformance.token", *loss.MARKERS):
            found.pop(name.lstrip("."), None)
    ledgers = sorted((name for name in found if name.endswith(".jsonl")), key=lambda name: len(found[name]))
    while sum(len(found[name]) for name in ledgers) > MAX_LEDGER_BYTES:
        del found[ledgers.pop()]
    stored = store.read()
    # The egress head is overwritten in place, so this copy may be incomplete. The next poll then saves it.
    if EGRESS_HEAD in stored and not head_position(found.get(EGRESS_HEAD, b"")):
        found[EGRESS_HEAD] = stored[EGRESS_HEAD]
    _fit_secagg_ledger(found)
    if stored == found:
        return False
    store.write(found)
    return True


def _is_saved(path: Path) -> bool:
    return path.is_file() and (path.suffix != ".jsonl" or path.stat().st_size <= MAX_LEDGER_BYTES)


def _fit_secagg_ledger(files: dict[str, bytes]) -> None:
    """Compress or omit ``ledger.json``, which grows with each run, so that renewed certificates are always saved."""
    ledger = files.get("ledger.json", b"")
    room_bytes = _MAX_TOTAL_BYTES - sum(map(len, files.values())) + len(ledger)
    if ledger and len(ledger) > room_bytes:
        compressed = _COMPRESSED + zlib.compress(ledger)
        files["ledger.json"] = compressed if len(compressed) <= room_bytes else _OMITTED


def _expanded(stored: dict[str, bytes]) -> dict[str, bytes]:
    ledger = stored.get("ledger.json", b"")
    if ledger.startswith(_COMPRESSED):
        with contextlib.suppress(zlib.error):  # the site reports the ledger as damaged
            return stored | {"ledger.json": zlib.decompress(ledger.removeprefix(_COMPRESSED))}
    return stored


def state_digest(home: Home) -> str:
    """Return a digest of all identity files, to detect changes."""
    digest = hashlib.sha256()
    for name, path in _paths(home).items():
        if _is_saved(path):
            digest.update(f"{name} {path.stat().st_size} ".encode() + path.read_bytes())
    return digest.hexdigest()


def enrol(
    home: Home,
    store: Store,
    token: str | None,
    settings: Path | None,
    *,
    say: Callable[[str], None],
    initial_policy: str | None = None,
) -> None:
    """Restore the site's identity from the store or, if the store is empty, enrol and save the identity there.

    An enrolled site enrols again if the token is new. It keeps its keys, unless the store was emptied to give the site
    a new identity. The privacy ledger in the state directory is always kept.

    Args:
        home: The state directory; created if needed.
        store: Storage for the identity.
        token: A join token; ignored if it was used before.
        settings: File with the chart's overrides for ``site.toml``; they also apply to the enrolment.
        say: Callback for progress messages.
        initial_policy: The text of a policy for a site that enrols for the first time; ignored otherwise.

    Raises:
        ConfigError: If the site is not enrolled and there is no token, or a setting is invalid.
        RefusedError: If the centre refuses the enrolment.
        StorageError: If the state directory or the store cannot be written.
    """
    from edge.enrolment import identity  # not at the top, because the process that syncs the Secret does not need gRPC
    from edge.owner.egress import lost_state
    from fl.link.token import decode

    home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if restore_modes(home.path):
        say("made the files private again that the volume's group could write")
    requested = read_toml(settings) if settings is not None else None
    is_emptied = not store.read()
    hint = "create a token at the centre with fl server site {}, and put it into the Secret that the chart names"
    is_enrolled = restore(home, store)
    lost_state.check_volume(home)
    has_own_policy = home.policy.is_file() and not home.policy.is_symlink()
    if initial_policy and token and not (is_enrolled or has_own_policy or loss.is_required(home.policy)):
        write_atomic(home.path / INITIAL_POLICY, initial_policy, mode=0o600)
    link_policy(home)
    if not is_enrolled:
        if not token:
            raise ConfigError("this site has not joined, and there is no join token", hint=hint.format("invite"))
        decoded = decode(token)
        identity.prepare(decoded, home, new_keys=decoded.new_keys)
        save(home, store)
        identity.join(decoded, home, say=say, is_patient=True, settings=requested)
        link_policy(home)
    elif not token or not identity.rejoin(
        token, home, say=say, new_keys=is_emptied, settings=requested, on_prepared=lambda: save(home, store)
    ):
        if not is_emptied:
            say("this site has joined before: its identity is in the Secret")
        elif identity.has_expired(home):
            raise ConfigError(
                "the Secret is empty, the certificate on the volume has expired, and there is no new join token",
                hint=hint.format("rejoin"),
            )
        else:
            say("the Secret is empty and there is no new join token: using the identity on the volume")
    apply_settings(home, settings)
    if not home.conformance_token.exists():
        write_atomic(home.conformance_token, secrets.token_urlsafe(32), mode=0o600)
    if save(home, store):
        say("the site's identity is stored in the Secret")


def apply_settings(home: Home, settings: Path | None) -> None:
    """Write the chart's settings to ``site.toml``, replacing those from enrolment or the previous Helm revision.

    Raises:
        ConfigError: If a setting is unknown or out of range, or would change the site's id.
    """
    if settings is None:
        return
    site: dict[str, Any] = read_toml(home.site_file)
    requested = read_toml(settings)
    if requested.get("id", site["id"]) != site["id"]:
        hint = "use a join token for that site, and a different Secret"
        raise ConfigError(f"{settings} is for site {requested['id']!r}, and the Secret is {site['id']!r}'s", hint=hint)
    site = override(site, requested)
    load_site(site)
    write_atomic(home.site_file, tomli_w.dumps(site), mode=0o600)


def _path(home: Home, name: str) -> Path:
    return home.secagg / name if is_ledger_file(name) else home.path / FILES[name]


def _paths(home: Home) -> dict[str, Path]:
    """Return the path of each key of the Secret, with every head before its ledger."""
    ledgers = [
        path.name for ledger in ledger_paths(home.secagg).values() for path in (ledger.with_suffix(".head"), ledger)
    ]
    return {name: _path(home, name) for name in (*FILES, *ledgers)}
