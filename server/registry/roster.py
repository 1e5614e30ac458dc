"""The centre's copy of the secure aggregation roster, which ``registrar`` keeps in step with the site registry.

``secagg/`` in the centre's state directory contains::

    authority.pub    public half of the roster signing key; included in every join token
    authority.key    private half, only with ``fl server init --roster-key-here``; changes are then signed at once
    roster.json      the signed roster, which sites download
    draft.roster     unsigned changes, for ``fl server roster sign-file`` on the machine that has the key
    aggregator.key   the key with which the aggregator signs receipts
    min-version      after a restore, until the next roster: a version above any that sites may have seen
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.errors import BusyError, ConfigError
from fl.secagg.errors import RosterError, RosterRollbackError
from fl.secagg.roster import CLOCK_TOLERANCE_S, Entry, Roster, iso, parse_roster, read_roster, sign_roster
from fl.secagg.storage import AGGREGATOR_KEY, AUTHORITY, ROSTER, read_identity, read_public_key, write_private_key
from fl.system.files import Lock, write_atomic
from fl.system.text import counted, join_names

AUTHORITY_KEY, DRAFT, MIN_VERSION = "authority.key", "draft.roster", "min-version"
DAY_S = 86_400
LOCK_TIMEOUT_S = 20.0
SIGN_COMMAND = "where the signing key is: fl server roster sign"


@dataclasses.dataclass(frozen=True, slots=True)
class Rosters:
    """The centre's secure aggregation files.

    Args:
        directory: ``secagg/`` in the centre's state directory.
    """

    directory: Path

    def create(self, authority: bytes | None) -> bytes:
        """Create the directory and the aggregator's key.

        Args:
            authority: Public half of a roster signing key that is kept elsewhere. Without it, one is generated here.

        Returns:
            The public half of the roster signing key.
        """
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in (self.directory / AGGREGATOR_KEY, *([] if authority else [self.directory / AUTHORITY_KEY])):
            if not path.exists():  # resumes an interrupted initialisation
                write_private_key(path, Ed25519PrivateKey.generate())
        if authority is None:
            authority = read_identity(self.directory / AUTHORITY_KEY, "authority").public
        write_atomic(self.directory / AUTHORITY, authority.hex() + "\n")
        return authority

    @property
    def authority(self) -> bytes:
        """The public half of the roster signing key.

        Raises:
            ConfigError: If the file is missing.
        """
        return read_public_key(str(self.directory / AUTHORITY))

    @property
    def signs_here(self) -> bool:
        """Whether the private roster signing key is in this state directory."""
        return (self.directory / AUTHORITY_KEY).exists()

    @property
    def draft_file(self) -> Path:
        """Path of the draft roster, which exists only while changes await a signature."""
        return self.directory / DRAFT

    def signed(self) -> bytes:
        """Return the signed roster; empty if there is none yet."""
        with contextlib.suppress(FileNotFoundError):
            return (self.directory / ROSTER).read_bytes()
        return b""

    def current(self) -> Roster | None:
        """Return the parsed and verified roster, if there is one."""
        data = self.signed()
        return read_roster(data, authority=self.authority) if data else None

    def unsigned(self) -> frozenset[str]:
        """Return the approved sites that masked runs leave out until the draft is signed."""
        return frozenset(site for site, _ in self._drafted() - self._listed())

    def unrevoked(self) -> frozenset[str]:
        """Return the removed sites whose keys the other sites accept until the draft is signed."""
        if not self.draft_file.exists():
            return frozenset()
        return frozenset(site for site, _ in self._listed()) - {site for site, _ in self._drafted()}

    def _drafted(self) -> frozenset[tuple[str, bytes]]:
        try:
            return _active_keys(self.draft_file.read_bytes())
        except FileNotFoundError:
            return frozenset()

    def _listed(self) -> frozenset[tuple[str, bytes]]:
        return _active_keys(self.signed())

    def update(self, identities: Callable[[], Mapping[str, bytes]], *, days: int = 365) -> str:
        """Update the roster from the registry: sign it if the key is here, and otherwise write a draft.

        Args:
            identities: Returns the identity key of each eligible site, by ID. It is called with the roster locked.
                Sites that it omits stay in the roster, marked as revoked.
            days: Validity period of a roster that is signed here.

        Returns:
            A description of the result; empty if the roster is already up to date.
        """
        with self._locked():
            current = self.current()
            draft = self.draft(current, identities())
            is_unchanged = current is not None and current.version == draft.version and current.sites == draft.sites
            if current and is_unchanged and not self._needs_renewal(current, days):
                self.draft_file.unlink(missing_ok=True)
                return ""
            if not self.signs_here:
                write_atomic(self.draft_file, draft.body() + b"\n")
                if current and is_unchanged:
                    return f"the roster expires on {iso(current.expires_s)}; renew it with fl server roster sign"
                return "the roster needs to be signed: fl server roster sign"
            signer = read_identity(self.directory / AUTHORITY_KEY, "authority")
            done = dataclasses.replace(draft, version=draft.version + 1, expires_s=draft.issued_s + days * DAY_S)
            write_atomic(self.directory / ROSTER, sign_roster(done, signer))
            (self.directory / MIN_VERSION).unlink(missing_ok=True)
            self.draft_file.unlink(missing_ok=True)
            return f"signed roster version {done.version} with {counted(len(done.active()), 'site')}"

    def install(self, data: bytes) -> Roster:
        """Install a roster that was signed elsewhere.

        Raises:
            RosterError: If the roster has the wrong signing key, has expired, or is not newer than the installed one.
        """
        with self._locked():
            roster, current = read_roster(data, authority=self.authority), self.current()
            roster.check_time(time.time())
            if current and roster.version <= current.version and data != self.signed():
                raise RosterRollbackError(
                    f"this roster has version {roster.version}, the centre has version {current.version}",
                    hint="sign the newest draft: fl server roster sign",
                )
            write_atomic(self.directory / ROSTER, data)
            (self.directory / MIN_VERSION).unlink(missing_ok=True)
            return roster

    def skip_versions(self, now_s: float) -> None:
        """Make the next roster newer than any that was signed after the backup from which this directory came.

        Sites refuse a roster that is older than one they have seen. The lost versions are unknown, so the numbering
        continues from the Unix time, which also exceeds the versions of any earlier restore.
        """
        write_atomic(self.directory / MIN_VERSION, f"{int(now_s)}\n")
        self.draft_file.unlink(missing_ok=True)

    def draft(self, current: Roster | None, identities: Mapping[str, bytes]) -> Roster:
        """Return the unsigned successor of a roster. Signing increments its version and sets its dates."""
        version = max(current.version if current else 0, self._min_version())
        sites = merge(current.sites if current else {}, identities, version + 1)
        now_s = int(time.time())
        return Roster(version=version, authority=self.authority, issued_s=now_s, expires_s=now_s, sites=sites)

    def _needs_renewal(self, roster: Roster, days: int) -> bool:
        """Return whether a roster has under a third of its life left, or is dated in the future."""
        life_s = roster.expires_s - roster.issued_s
        if self.signs_here:
            life_s = max(life_s, days * DAY_S)
        return not roster.issued_s - CLOCK_TOLERANCE_S <= time.time() < roster.expires_s - life_s / 3

    def is_due(self, days: int) -> bool:
        """Return whether time alone requires an ``update``: a new signature, or a draft for the key's holder."""
        current = self.current()
        if current is None or not self._needs_renewal(current, days):
            return False
        return self.signs_here or not self.draft_file.exists()

    def _min_version(self) -> int:
        with contextlib.suppress(FileNotFoundError):
            return int((self.directory / MIN_VERSION).read_text())
        return 0

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the roster, because several sites may enrol at the same time."""
        lock = Lock(self.directory / "lock", hint="another process is changing the roster")
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while True:
            try:
                lock.acquire()
                break
            except BusyError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.02)
        try:
            yield
        finally:
            lock.release()


def describe_unsigned(sites: Collection[str]) -> str:
    """Say that these sites await the roster's signature."""
    verb = "is" if len(sites) == 1 else "are"
    return f"{join_names(sorted(sites), 3)} {verb} not in the signed roster"


@functools.lru_cache(maxsize=2)  # the status and the scheduler ask every second
def _active_keys(data: bytes) -> frozenset[tuple[str, bytes]]:
    """Return the active sites of a roster or draft with their keys, without checking a signature."""
    try:
        roster = parse_roster(data)
    except RosterError:  # there is none yet, or the gateway reports the error
        return frozenset()
    return frozenset((site, roster.key_of(site)) for site in roster.active())


def merge(before: Mapping[str, Entry], identities: Mapping[str, bytes], version: int) -> dict[str, Entry]:
    """Return the next roster's entries: new keys get its version, and removed sites stay as revoked.

    Raises:
        ConfigError: If two sites would have the same key. A renamed site must use new keys.
    """
    sites = {site: dataclasses.replace(entry, revoked=True) for site, entry in before.items()}
    for site, key in identities.items():
        old = before.get(site)
        sites[site] = old if old and old.key == key and not old.revoked else Entry(key, version)
    keys = [entry.key for entry in sites.values()]
    if len(set(keys)) != len(keys):
        raise ConfigError("two sites in the roster have the same identity key")
    return sites
