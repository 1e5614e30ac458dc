"""Enrols a site: generates its keys, sends a join request, waits for approval, and verifies and stores the reply.

Called by ``fl site join``, ``fl site run --token`` and ``fl site enrol``. New keys stay in ``joining/`` in the state
directory and replace the old ones only after approval. An interrupted enrolment resumes with the same token.
"""

from __future__ import annotations

import dataclasses
import importlib.metadata
import itertools
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import tomli_w
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.home import Home, SiteFile
from fl.config import load, read_toml
from fl.errors import ConfigError, RefusedError, UnreachableError
from fl.link import link_pb2, link_pb2_grpc
from fl.link.bundle import check_certificates, check_no_secrets
from fl.link.identity import (
    PublicKeys,
    public_pem,
    sign_request,
    sign_statement,
    spki,
)
from fl.link.token import JoinToken
from fl.secagg.identity import fingerprint
from fl.secagg.roster import read_roster
from fl.secagg.storage import AUTHORITY, IDENTITY, ROSTER, read_identity, read_public_key, write_private_key
from fl.system.files import Lock, write_atomic

REPLY_TIMEOUT_S = 30.0
TRIES = 3
PAUSE_S = 1.0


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
        report: The result of ``edge.probe``, as JSON.

    Returns:
        Whether the site was approved; ``False`` only without ``wait``.

    Raises:
        RefusedError: If the centre refuses, or its reply fails verification. The site is left unchanged.
        UnreachableError: If no gateway responds and ``is_patient`` is false. Calling again resumes.
        ConfigError: If the state directory belongs to another site, or has pinned another roster signing key.
        BusyError: If another process is enrolling with this state directory.
    """
    home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    with Lock(home.path / "joining.lock", hint="another fl site join is using this state directory"):
        site = _site_file(token, home, proxy)
        _check_pinned(token, home)
        keys = prepare(token, home, new_keys=new_keys or token.new_keys)
        say(f"this site's keys: {keys.public.fingerprint}; compare them with the operator")
        last_message = ""
        for reply in _poll_replies(token, keys, site, report, say, is_patient=is_patient):
            if reply.state == "refused":
                raise RefusedError(reply.message or "the centre refuses this site and gives no reason")
            if reply.message and reply.message != last_message:
                last_message = reply.message
                say(last_message)
                if reply.state == "waiting" and wait:
                    say("waiting for approval; if interrupted, run the same command to resume")
            if reply.state == "approved":
                check_reply(reply, token, keys.public)
                install(reply, token, home, keys, site)
                say(f"{token.site} has joined; start it with fl site run")
                return True
            if not wait:
                return False
    raise AssertionError("not reached")


def prepare(token: JoinToken, home: Home, *, new_keys: bool) -> Keys:
    """Return the keys for this token, creating them in ``joining/`` on the first call.

    The node key and the identity key are reused unless ``new_keys`` is set.

    Raises:
        StorageError: If the keys cannot be written.
    """
    directory, mark = home.path / "joining", f"{token.id} {'new' if new_keys else 'same'}\n"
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
        transport=_read_key(directory / "transport.key"),
        node=_read_key(directory / "node.key"),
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
    joining = home.path / "joining"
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
    shutil.rmtree(joining)


def _site_file(token: JoinToken, home: Home, proxy: str) -> dict[str, object]:
    """Return the new contents of ``site.toml``: the owner's settings plus the token's site id and gateways.

    Raises:
        ConfigError: If the existing file belongs to another site or is invalid.
    """
    tables: dict[str, object] = {}
    if home.site_file.exists():
        known = home.site()
        tables = read_toml(home.site_file)
        if known.id != token.site and not token.new_keys:
            raise ConfigError(
                f"{home.path} is the state directory of the site {known.id}, the token is for {token.site}",
                hint="choose another directory with --home",
            )
    tables |= {"id": token.site, "gateways": list(token.gateways), **({"proxy": proxy} if proxy else {})}
    load(SiteFile, tables)
    return tables


def _check_pinned(token: JoinToken, home: Home) -> None:
    path = home.secagg / AUTHORITY
    if path.exists() and (pinned := read_public_key(str(path))) != token.roster_authority:
        raise ConfigError(
            f"the token names the roster signing key {fingerprint(token.roster_authority)}, "
            f"this site has pinned {fingerprint(pinned)}",
            hint=f"compare both with the operator's before you remove {path}",
        )


def _poll_replies(
    token: JoinToken,
    keys: Keys,
    site: dict[str, object],
    report: str,
    say: Callable[[str], None],
    *,
    is_patient: bool,
) -> Iterator[link_pb2.JoinReply]:
    """Poll the gateways in turn and yield their replies. After the first reply, retry failures indefinitely."""
    # The link's channel options include the proxy. Imported here because the import is slow.
    from edge.link.channel import options, target

    channel_options = options(load(SiteFile, site))
    has_answered, failures, last_error = False, 0, ""
    for address in itertools.cycle(token.gateways):
        try:
            reply = _send_request(token, keys, target(address), channel_options, report)
        except UnreachableError as err:
            failures += 1
            if not has_answered and not is_patient and failures >= TRIES * len(token.gateways):
                raise
            if err.message != last_error:
                say(f"{err.message}; trying again")
                last_error = err.message
            time.sleep(PAUSE_S)
            continue
        has_answered, last_error = True, ""
        yield reply
        time.sleep(min(60.0, max(0.5, reply.again_after_s)))


def _send_request(
    token: JoinToken, keys: Keys, address: str, options: tuple[tuple[str, object], ...], report: str
) -> link_pb2.JoinReply:
    key = token.private_key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    credentials = grpc.ssl_channel_credentials(token.roots, key, token.certificate_pem)
    with grpc.secure_channel(address, credentials, options) as channel:
        try:
            reply: link_pb2.JoinReply = link_pb2_grpc.EnrolmentStub(channel).Join(
                request_of(token, keys, report), timeout=REPLY_TIMEOUT_S
            )
        except grpc.RpcError as err:
            code, details = err.code(), " ".join(str(err.details() or "").split())
            if code in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED):
                raise RefusedError(details or "the centre refuses this token and gives no reason") from err
            if code == grpc.StatusCode.INVALID_ARGUMENT:
                raise RefusedError(details) from err
            token.check_time()  # the TLS handshake rejects a long-expired token without giving a reason
            raise UnreachableError(
                f"no gateway answers at {address}: {_describe_tls_error(details) or details[-160:] or code.name}",
                hint="run the same command to resume",
            ) from err
    return reply


def _describe_tls_error(details: str) -> str:
    if "CERTIFICATE_VERIFY_FAILED" in details:
        return (
            "its certificate is not signed by the token's CA, or is not valid at this machine's time, "
            f"{time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime())}"
        )
    return "connection refused" if "Connection refused" in details else ""


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey, *, ssh: bool = False) -> None:
    key_format = serialization.PrivateFormat.OpenSSH if ssh else serialization.PrivateFormat.PKCS8
    write_atomic(
        path, key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption()), mode=0o600
    )


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    from edge.link.certificate import read_key

    return read_key(path)
