"""``fl server login``, ``logout`` and ``whoami``, and the login that ``fl server user`` issues."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config import remembered_login
from fl.config.names import printable
from fl.config.remembered_login import Login
from fl.errors import ConfigError, FLError, RefusedError, UnreachableError
from fl.link.identity import GATEWAY_NAME
from fl.system.files import read_secret
from fl.system.files.encodings import file_encoding
from fl.system.files.file_errors import reading, writing
from server.commands import connect
from server.commands.access.created_tokens import show_created
from server.commands.options import Centre
from server.home import Home, choose

if TYPE_CHECKING:
    from server.client import Me

MAX_INPUT_BYTES = 1 << 20
RETRY_DELAY_S = 2.0


def login(
    url: Annotated[
        str | None,
        typer.Argument(metavar="[URL]", help="The control plane, https://HOST:8444. [dim]default: the login's[/]"),
    ] = None,
    token_file: Annotated[
        Path | None, typer.Option(help="File (0600) with a login or an access token. [dim]default: stdin[/]")
    ] = None,
    ca: Annotated[
        Path | None, typer.Option(help="CA certificate of URL. [dim]default: the login's, or the system's CAs[/]")
    ] = None,
    tls_name: Annotated[
        str, typer.Option(metavar="NAME", help="The name in the certificate, if that lacks the host of URL.")
    ] = "",
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=0, help="Seconds to wait for a centre that is still starting.")
    ] = 60.0,
    *,
    proxy: connect.Proxy = None,
) -> None:
    """Verify and remember a centre's address, CA and your token.

    Reads the output of fl server user add --login, or an access token. Without a URL and input, updates the CA of the
    remembered centre. Commands use that centre unless an option, a variable or a local state directory selects one.
    """
    given = _read_login(url, token_file)
    if proxy is None:
        proxy = os.environ.get(connect.PROXY_VARIABLE, given.proxy)
    given = dataclasses.replace(given, proxy=proxy)
    if ca is not None:
        given = dataclasses.replace(given, ca=_read_certificates(ca))
    try:
        candidates = list(_candidates(given, url, tls_name, is_ca_explicit=ca is not None))
        verified, user = _verify_when_reachable(candidates, timeout_s)
        verified = _with_current_authorities(dataclasses.replace(verified, user=printable(user.name)))
    except FLError:
        if given.user and url and token_file is None:
            console.say(f"nothing was saved; for another login, use fl server user token {given.user} --login")
        raise
    with contextlib.suppress(ConfigError):
        if (previous := remembered_login.load()).url != verified.url:
            console.say(f"this replaces the login to {previous.url}, whose token is not revoked")
    remembered_login.save(verified)
    console.say(
        f"logged in to {verified.url} as {verified.user} ({printable(user.role)}); saved in {remembered_login.path()}"
    )
    _warn_if_overridden()


def logout(
    *,
    keep_token: Annotated[
        bool, typer.Option("--keep-token", help="Only delete the login file, without contacting the centre.")
    ] = False,
) -> None:
    """Revoke your token, and forget the centre.

    Also ends the dashboard sessions that the token opened. If the centre does not confirm, the login is kept.
    """
    if not remembered_login.exists():
        console.say("no centre is remembered")
        return
    if not keep_token:
        _revoke_remembered()
    with writing(remembered_login.path()):
        remembered_login.path().unlink()
    validity = "; its token stays valid until it expires or is revoked" if keep_token else ""
    console.say(f"deleted {remembered_login.path()}{validity}")


def _revoke_remembered() -> None:
    from server.actions.users import digest
    from server.client.remembered import LoginClient, open_client

    file = remembered_login.path()
    try:
        # Unlike ``load``, this accepts a file that others can read, whose token needs revoking all the more.
        remembered = remembered_login.decode(file.read_text(encoding="utf-8", errors="replace"), str(file))
        remembered_login.check_url(remembered.url)
    except (OSError, ConfigError) as err:
        raise ConfigError(
            f"{file} is not a readable login, so no token was revoked",
            hint="fl server logout --keep-token deletes it; an admin finds the token with fl server user list",
            code="invalid_login",
        ) from err
    token_id = digest(remembered.token)[:12]
    try:
        with open_client(LoginClient, remembered) as client:
            created = client.log_out()
    except FLError as err:
        if err.code == "invalid_token":
            console.say(f"token {token_id} was already expired, revoked or unknown at {remembered.url}")
            return
        kind = UnreachableError if isinstance(err, UnreachableError) else RefusedError
        raise kind(
            f"token {token_id} is not revoked, and you are still logged in: {err.message}",
            hint="try again later; or run fl server logout --keep-token, and ask an admin to run "
            f"fl server user revoke-token {remembered.user or 'NAME'} {token_id}",
            code=err.code,
        ) from err
    console.say(f"token {token_id} is revoked at {remembered.url}, and its sessions have ended")
    show_created(created, "these tokens of yours were created with it, and stay valid")


def whoami(as_json: AsJson = False) -> None:
    """Show the remembered centre, and check your access to it."""
    remembered = remembered_login.load()
    _warn_if_overridden()
    user = _authenticate(remembered)
    facts = {
        "url": remembered.url,
        "user": user.name,
        "role": user.role,
        "expires": remembered.expires or None,
        "ca": "remembered" if remembered.ca else "system",
        "tls_name": remembered.tls_name or None,
        "file": str(remembered_login.path()),
    }
    rows = [(key.replace("_", " "), printable(value)) for key, value in facts.items() if value]
    print_rows({**facts, "overridden_by": remembered_login.selector() or None}, ["", ""], rows, as_json=as_json)


def template(centre: Centre) -> Login:
    """Return a login without a token for the selected centre. A centre does not know how its users reach it."""
    if centre.is_remembered:
        remembered = remembered_login.load()
        return Login(url=remembered.url, ca=remembered.ca, tls_name=remembered.tls_name)
    if url := centre.server or os.environ.get(connect.SERVER_VARIABLE):
        ca = centre.ca or os.environ.get(connect.CA_VARIABLE)
        pem = _read_certificates(Path(ca)) if ca else ""
        return Login(url=url, ca=pem, tls_name=os.environ.get(connect.TLS_NAME_VARIABLE, ""))
    from server.registry.ca import TransportCA

    home = Home(connect.centre(connect.choose_home(centre.home)))
    if not home.config_file.exists():
        home = choose(centre.home)
    home.config()  # refuses a directory without a centre
    return Login(ca=TransportCA(home.ca).bundle().decode())


def _read_login(url: str | None, token_file: Path | None) -> Login:
    if url is not None and os.path.isfile(url):
        raise ConfigError(f"{url} is a file, not an address", hint="pipe it into fl server login", code="invalid_url")
    if token_file is not None:
        text = read_secret(token_file).removeprefix("\ufeff")
    elif not sys.stdin.isatty():
        data = sys.stdin.buffer.read(MAX_INPUT_BYTES)
        text = data.decode(file_encoding(data), errors="replace").strip()
    elif url is not None:
        text = typer.prompt("Access token", hide_input=True, err=True).strip()
    else:
        text = ""
    if remembered_login.is_token(text):
        return Login(token=text)
    if text:
        return remembered_login.decode(text, str(token_file or "the input"))
    if url is not None:  # the remembered token must not go to an address from the command line
        raise ConfigError(
            "stdin has no login or access token",
            hint="pipe fl server user add NAME --login into this command; if NAME exists, use token instead of add",
            code="no_token",
        )
    remembered = remembered_login.load()
    console.say("no new login was given, so the remembered token is kept")
    return remembered


def _read_certificates(file: Path) -> str:
    """Return only the certificates of a PEM file, which may also contain a private key."""
    with reading(file):
        text = file.read_text(encoding="ascii", errors="ignore")
    blocks = re.findall(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", text)
    if not blocks:
        raise ConfigError(f"{file} has no certificate in PEM format", hint="check --ca")
    return "\n".join(blocks) + "\n"


def _candidates(given: Login, url: str | None, tls_name: str, *, is_ca_explicit: bool) -> Iterator[Login]:
    """Yield the ways to verify the server. The token is sent only after a TLS handshake has succeeded."""
    address = (url or given.url).rstrip("/")
    remembered_login.check_url(address)
    if address == given.url:
        yield dataclasses.replace(given, tls_name=tls_name or given.tls_name)
        return
    direct = dataclasses.replace(given, url=address, tls_name=tls_name)
    yield direct
    if given.ca and not tls_name:  # the centre's own certificate has this name, whichever address reaches it
        yield dataclasses.replace(direct, tls_name=GATEWAY_NAME)
    if given.ca and not is_ca_explicit:  # an Ingress with a public certificate
        yield dataclasses.replace(direct, ca="")


def _verify_when_reachable(candidates: list[Login], timeout_s: float) -> tuple[Login, Me]:
    """Wait for the address, because a new centre's pod is ready before its load balancer is."""
    from server.client.remembered import UNTRUSTED

    deadline = time.monotonic() + timeout_s
    is_reported = False
    while True:
        try:
            return _verify_any(candidates)
        except UnreachableError as err:
            if err.code == UNTRUSTED:
                raise
            if time.monotonic() >= deadline:
                hint = "use the control plane's port (8444 by default), not the gateway's, and check who may reach it"
                raise UnreachableError(err.message, hint=err.hint or hint, code=err.code) from err
            if not is_reported:
                console.say(f"{err.message}; trying again for up to {timeout_s:g} s")
                is_reported = True
        time.sleep(RETRY_DELAY_S)


def _verify_any(candidates: list[Login]) -> tuple[Login, Me]:
    """Return the first candidate that works, with its user."""
    from server.client.remembered import UNTRUSTED

    errors: list[UnreachableError] = []
    for candidate in candidates:
        try:
            return candidate, _authenticate(candidate)
        except UnreachableError as err:
            if err.code != UNTRUSTED:
                raise
            errors.append(err)
    raise errors[0]


def _authenticate(candidate: Login) -> Me:
    from server.client.remembered import LoginClient, open_client

    with open_client(LoginClient, candidate) as client:
        return client.me()


def _with_current_authorities(verified: Login) -> Login:
    """Adopt the centre's current CAs, which include any successor, if they are the ones that certify this address."""
    from server.client.remembered import LoginClient, open_client

    if not verified.ca:
        return verified
    with open_client(LoginClient, verified) as client:
        updated = dataclasses.replace(verified, ca=client.authorities())
    if not updated.ca or not updated.ca.isascii() or updated == verified:
        return verified
    return _verify_any([updated, verified])[0]


def _warn_if_overridden() -> None:
    if selector := remembered_login.selector():
        console.warn(f"commands here do not use the remembered centre, because {selector} selects one")
