"""Enrols a site: generates its keys, sends a join request, waits for approval, and verifies and stores the reply.

Called by ``fl site join``, ``fl site run --token`` and ``fl site enrol``. New keys stay in ``joining/`` in the state
directory and replace the old ones only after approval. An interrupted enrolment resumes with the same token.
"""

from __future__ import annotations

import dataclasses
import importlib.metadata
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import tomli_w
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.connection.certificate import ends_s, read_key
from edge.enrolment import first_policy
from edge.enrolment.join_client import JoinClient
from edge.home import Home
from edge.owner.egress import ledger_guard, lost_state
from edge.shell import start_command
from edge.site_file import load_site, override
from fl.config import read_toml
from fl.errors import ConfigError, RefusedError, UnreachableError
from fl.link import link_pb2
from fl.link.bundle import check_certificates, check_no_secrets
from fl.link.identity import (
    PublicKeys,
    public_pem,
    sign_request,
    sign_statement,
    spki,
)
from fl.link.token import JoinToken, decode
from fl.protocol import handshake
from fl.secagg.identity import fingerprint
from fl.secagg.roster import read_roster
from fl.secagg.storage import AUTHORITY, IDENTITY, ROSTER, read_identity, read_public_key, write_private_key
from fl.system.files import Lock, write_atomic

REPLY_TIMEOUT_S = 30.0
TRIES = 3
PAUSE_S = 1.0
USED_TOKENS_RETAINED = 100
_RESTORE_FIRST = "this site has run before, so it waits for its owner; if you have a backup: fl site restore FILE"


@dataclasses.dataclass(frozen=True, slots=True)
class Keys:
    """A site's private keys."""

    transport: ec.EllipticCurvePrivateKey = dataclasses.field(repr=False)
    node: ec.EllipticCurvePrivateKey = dataclasses.field(repr=False)
    identity: Ed25519PrivateKey = dataclasses.field(repr=False)

    @property
    def public(self) -> PublicKeys:
        """The public keys, which are sent to the centre."""
        return PublicKeys(
            transport=spki(self.transport.public_key()),
            node=public_pem(self.node.public_key()),
            identity=self.identity.public_key().public_bytes_raw(),
        )


def join(
    token: JoinToken,
    home: Home,
    *,
    say: Callable[[str], None],
    proxy: str = "",
    new_keys: bool = False,
    wait: bool = True,
    is_patient: bool = False,
    report: str = "",
    proxy_credentials_file: Path | None = None,
    settings: Mapping[str, object] | None = None,
    policy: str | None = None,
) -> bool:
    """Enrol the site with a join token, and store its keys and certificates.

    Args:
        token: The join token from the operator.
        home: The state directory; created if needed.
        say: Callback for progress messages.
        proxy: HTTP proxy for the link, ``http://host:port``; saved in ``site.toml``.
        new_keys: Whether to replace all existing keys.
        wait: Whether to wait if an operator has to approve the site.
        is_patient: Whether to retry indefinitely while no gateway responds.
        report: The result of ``edge.status.probe``, as JSON.
        proxy_credentials_file: File with the proxy's ``user:password``; its path is saved in ``site.toml``.
        settings: The Helm chart's settings, which replace the owner's in ``site.toml`` and the token's addresses.
        policy: ``strict``, ``open``, or the path of a file; installed only if the site is new and has no policy.

    Returns:
        Whether the site was approved; ``False`` only without ``wait``.

    Raises:
        RefusedError: If the centre refuses, or its reply fails verification. The site is left unchanged.
        UnreachableError: If no gateway responds and ``is_patient`` is false. Calling again resumes.
        ConfigError: If the state directory belongs to another site, or has pinned another roster signing key;
            or if ``policy`` is invalid.
        BusyError: If another process is enrolling with this state directory.
    """
    home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    with Lock(home.path / "joining.lock", hint="another fl site join is using this state directory"):
        if home.restore_plan.exists():  # the rest of the plan would replace the new keys
            home.check_not_restoring()
        site, own_gateways = _site_file(token, home, settings)
        site |= {"proxy": proxy} if proxy else {}
        if proxy_credentials_file is not None:
            if not site.get("proxy"):
                raise ConfigError("the proxy's credentials are given, but no proxy", hint="--proxy http://host:port")
            site["proxy_credentials_file"] = str(proxy_credentials_file.absolute())
        client = JoinClient(token, load_site(site), own_gateways, timeout_s=REPLY_TIMEOUT_S)
        _check_pinned(token, home)
        is_new, first = not first_policy.is_enrolled(home), first_policy.read(policy, home)
        keys = prepare(token, home, new_keys=new_keys or token.new_keys)
        is_in_pod = settings is not None
        if is_in_pod:
            say(f"joining as {token.site}; CA {token.fingerprint}")
        say(f"this site's keys: {keys.public.fingerprint}; compare them with the operator")
        last_message = ""
        tries = None if is_patient else TRIES
        for reply in client.poll(lambda: request_of(token, keys, report), say=say, tries=tries, pause_s=PAUSE_S):
            if reply.state == "refused":
                raise RefusedError(reply.message or "the centre refuses this site and gives no reason")
            if reply.message and reply.message != last_message:
                last_message = reply.message
                say(last_message)
                if reply.state == "waiting" and wait:
                    resume = "" if is_in_pod else "; if interrupted, run the same command to resume"
                    say(f"waiting for approval{resume}")
            if reply.state == "approved":
                check_reply(reply, token, keys.public)
                first_policy.install(first, home)  # first, so that a crash cannot leave an enrolled site without it
                if is_new and reply.has_run_before:
                    lost_state.record(home, lost_state.REJOINED)
                    ledger_guard.compare_with_centre(home, reply.ledger_marks)
                install(reply, token, home, keys, site | {"gateways": list(client.gateways)})
                if policy is not None:
                    first_policy.summarise(home, say, is_installed=first is not None)
                if is_new and reply.has_run_before:
                    say(_RESTORE_FIRST)
                if problem := handshake.centre_problem(handshake.revision_of(reply.revision)):
                    say(f"this site will take no work yet: {problem}")
                next_step = "" if is_in_pod else f"; start it with {start_command()}"
                say(f"{token.site} has joined{next_step}")
                return True
            if not wait:
                return False
    raise AssertionError("not reached")


def rejoin(
    text: str,
    home: Home,
    *,
    say: Callable[[str], None],
    new_keys: bool = False,
    settings: Mapping[str, object] | None = None,
    on_prepared: Callable[[], object] = lambda: None,
) -> bool:
    """Enrol an enrolled site again at start-up, if the token that it was started with is new.

    A token stays in a service's command line or in a Secret long after its use. One that is used, expired, damaged or
    refused therefore leaves the site unchanged and does not stop it from starting.

    Args:
        text: The join token.
        home: The state directory of an enrolled site.
        say: Callback for progress messages.
        new_keys: Whether to replace all keys, which also allows another site id.
        settings: As for ``join``.
        on_prepared: Called when the keys are on disk, before they are sent to the centre.

    Returns:
        Whether the site enrolled again.
    """
    try:
        token = decode(text)
        pending = _read(home.joining / "token").split()
        if pending[:1] == [token.id]:  # perhaps approved already, so resume with the same keys
            new_keys = pending[1:] == ["new"]
        elif token.id in _read(home.used_tokens).split():
            return False
        else:
            token.check_time()
        token = dataclasses.replace(token, new_keys=token.new_keys or new_keys)
        _site_file(token, home, settings)
        _check_pinned(token, home)
        say(f"enrolling again with the new join token {token.id}")
        prepare(token, home, new_keys=token.new_keys)
        on_prepared()
        # A site whose certificate still works must not wait for a centre that is down.
        return join(token, home, say=say, settings=settings, is_patient=token.new_keys or has_expired(home))
    except (ConfigError, RefusedError, UnreachableError) as err:
        if isinstance(err, RefusedError):
            shutil.rmtree(home.joining, ignore_errors=True)
        say(f"the join token is not used, and the site keeps its identity: {err.message}")
        return False


def has_expired(home: Home) -> bool:
    """Return whether the site's certificate has expired."""
    until_s = ends_s(home)
    return until_s is not None and until_s < time.time()


def prepare(token: JoinToken, home: Home, *, new_keys: bool) -> Keys:
    """Return the keys for this token, creating them in ``joining/`` on the first call.

    The node key and the identity key are reused unless ``new_keys`` is set.

    Raises:
        StorageError: If the keys cannot be written.
    """
    directory, mark = home.joining, f"{token.id} {'new' if new_keys else 'same'}\n"
    if not (directory / "token").exists() or (directory / "token").read_text() != mark:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        _write_key(directory / "transport.key", ec.generate_private_key(ec.SECP256R1()))
        for path in (home.node_key, home.secagg / IDENTITY):
            if path.exists() and not new_keys:
                write_atomic(directory / path.name, path.read_bytes(), mode=0o600)
        if not (directory / "node.key").exists():  # Flower takes EC keys on NIST curves, in OpenSSH's format
            _write_key(directory / "node.key", ec.generate_private_key(ec.SECP384R1()), ssh=True)
        if not (directory / IDENTITY).exists():
            write_private_key(directory / IDENTITY, Ed25519PrivateKey.generate())
        write_atomic(directory / "token", mark)  # written last, because it marks the directory as complete
    return Keys(
        transport=read_key(directory / "transport.key"),
        node=read_key(directory / "node.key"),
        identity=read_identity(directory / IDENTITY, token.site).key,
    )


def request_of(token: JoinToken, keys: Keys, report: str = "") -> link_pb2.JoinRequest:
    """Build a join request: the public keys, with proof of possession of the private keys."""
    public = keys.public
    node_proof, identity_proof = sign_statement(public, token.id, keys.node, keys.identity)
    return link_pb2.JoinRequest(
        token_id=token.id,
        version=importlib.metadata.version("fedfleet"),
        transport_csr=sign_request(keys.transport, token.site),
        node_public_key=public.node,
        identity_public_key=public.identity,
        identity_proof=identity_proof,
        node_proof=node_proof,
        report=report,
        clock_s=time.time(),
        revision=handshake.REVISION,
    )


def check_reply(reply: link_pb2.JoinReply, token: JoinToken, public: PublicKeys) -> None:
    """Verify the centre's reply before any of it is stored.

    Raises:
        RefusedError: If it is for another site or key, contains a secret, or names another roster signing key.
        RosterError: If the roster is not signed with the token's roster signing key.
    """
    if reply.site != token.site:
        raise RefusedError(f"the centre answered for {reply.site[:63]!r}, the token is for {token.site!r}")
    check_no_secrets({"roster": reply.roster, "message": reply.message.encode()})
    chain, authorities = reply.certificates.transport_chain, reply.certificates.authorities
    check_certificates(chain, authorities, site=token.site, public=public.transport)
    if reply.roster_authority and reply.roster_authority != token.roster_authority:
        raise RefusedError("the centre names a different roster signing key from the token")
    if reply.roster:
        read_roster(reply.roster, authority=token.roster_authority)


def install(reply: link_pb2.JoinReply, token: JoinToken, home: Home, keys: Keys, site: dict[str, object]) -> None:
    """Install the keys and certificates, and remove ``joining/``. Safe to repeat after a crash.

    Raises:
        StorageError: If a file cannot be written.
    """
    joining = home.joining
    for directory in (home.keys, home.certificates, home.secagg):
        directory.mkdir(mode=0o700, exist_ok=True)
        directory.chmod(0o700)
    write_atomic(home.secagg / AUTHORITY, token.roster_authority.hex() + "\n")
    if reply.roster:
        write_atomic(home.secagg / ROSTER, reply.roster)
    for source, destination in (
        (joining / IDENTITY, home.secagg / IDENTITY),
        (joining / "node.key", home.node_key),
        (joining / "transport.key", home.transport_key),
    ):
        write_atomic(destination, source.read_bytes(), mode=0o600)
    write_atomic(home.path / "node.pub", keys.public.node)
    write_atomic(home.path / "identity.pub", keys.public.identity.hex() + "\n")
    write_atomic(home.authorities, reply.certificates.authorities, mode=0o600)
    write_atomic(home.chain, reply.certificates.transport_chain, mode=0o600)
    if not home.site_file.exists() or read_toml(home.site_file) != site:
        write_atomic(home.site_file, tomli_w.dumps(site))
    used = dict.fromkeys([*_read(home.used_tokens).split(), token.id])
    write_atomic(home.used_tokens, "".join(f"{name}\n" for name in list(used)[-USED_TOKENS_RETAINED:]), mode=0o600)
    shutil.rmtree(joining)


def _site_file(
    token: JoinToken, home: Home, settings: Mapping[str, object] | None
) -> tuple[dict[str, object], tuple[str, ...]]:
    """Return the new contents of ``site.toml``, and the owner's gateway addresses to fall back on.

    Raises:
        ConfigError: If the existing file or the settings belong to another site, or are invalid.
    """
    tables: dict[str, object] = {}
    own_gateways: tuple[str, ...] = ()
    if home.site_file.exists():
        known = home.site()
        tables, own_gateways = read_toml(home.site_file), known.gateways
        if known.id != token.site and not token.new_keys:
            raise ConfigError(
                f"{home.path} is the state directory of the site {known.id}, the token is for {token.site}",
                hint="choose another directory with --home",
            )
    tables |= {"id": token.site, "gateways": list(token.gateways)}
    if settings is not None:
        if settings.get("id", token.site) != token.site:
            raise ConfigError(
                f"the settings are for the site {settings['id']}, the token is for {token.site}",
                hint="use a join token for that site, or correct site.id",
            )
        tables = override(tables, settings)
        own_gateways = () if "gateways" in settings else own_gateways
    load_site(tables)
    return tables, own_gateways


def _read(path: Path) -> str:
    return path.read_text(encoding="ascii", errors="replace") if path.exists() else ""


def _check_pinned(token: JoinToken, home: Home) -> None:
    path = home.secagg / AUTHORITY
    if path.exists() and (pinned := read_public_key(str(path))) != token.roster_authority:
        raise ConfigError(
            f"the token names the roster signing key {fingerprint(token.roster_authority)}, "
            f"this site has pinned {fingerprint(pinned)}",
            hint=f"compare both with the operator's before you remove {path}",
        )


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey, *, ssh: bool = False) -> None:
    key_format = serialization.PrivateFormat.OpenSSH if ssh else serialization.PrivateFormat.PKCS8
    write_atomic(
        path, key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption()), mode=0o600
    )
