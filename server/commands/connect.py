"""Shared connection options: commands use ``--server``, else a local state directory, else the remembered centre."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shlex
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar
from urllib.parse import urlsplit

import typer

from fl.config import remembered_login
from fl.errors import ConfigError, UnreachableError
from fl.system.files import check_exists
from fl.system.processes import fork_server
from server.home import DEFAULT, VARIABLE
from server.processes import discovery

if TYPE_CHECKING:
    from server.client import Client

_C = TypeVar("_C", bound="Client")

CONTROL = "control.json"
CENTRE = "server"
"""The centre's state directory within that of ``fl up``."""
ANSWERS_WITHIN_S = 5.0
TOKEN_VARIABLE, CA_VARIABLE, SERVER_VARIABLE = "FEDFLEET_TOKEN_FILE", "FEDFLEET_CA_FILE", "FEDFLEET_SERVER"
TLS_NAME_VARIABLE = "FEDFLEET_TLS_SERVER_NAME"
"""The name to verify in the control plane's certificate, if that lacks the host of ``--server``."""
PROXY_VARIABLE = "FEDFLEET_PROXY"


def _without_password(proxy: str | None) -> str | None:
    if proxy and "@" in proxy:
        hint = "put the URL in HTTPS_PROXY, and pass --proxy environment"
        raise ConfigError("--proxy has a login, which other users could read in the list of processes", hint=hint)
    return proxy


Proxy = Annotated[
    str | None,
    typer.Option(
        "--proxy",
        metavar="URL",
        callback=_without_password,
        help="HTTP proxy, or environment for HTTPS_PROXY. [dim]FEDFLEET_PROXY[/]",
    ),
]
Home = Annotated[
    Path | None,
    typer.Option("--home", help="State directory of the centre or fl up. [dim]default: .fedfleet, .fedfleet/server[/]"),
]
Server = Annotated[
    str | None, typer.Option("--server", metavar="URL", help="URL of a remote control plane. [dim]FEDFLEET_SERVER[/]")
]
TokenFile = Annotated[
    Path | None,
    typer.Option("--token-file", help="File (0600) with an access token for --server. [dim]FEDFLEET_TOKEN_FILE[/]"),
]
CaFile = Annotated[
    Path | None,
    typer.Option("--ca", help="CA certificate of --server; default: system CAs. [dim]FEDFLEET_CA_FILE[/]"),
]
Sites = Annotated[str, typer.Option(metavar="ID,ID…", help="Only these sites; default: all online sites.")]
Dataset = Annotated[
    str | None, typer.Option("--dataset", metavar="NAME", help="The dataset to use at the sites; see fl data list.")
]
Purpose = Annotated[
    str | None, typer.Option("--purpose", metavar="TEXT", help="Why the data is needed; the sites' owners see it.")
]
Project = Annotated[
    str | None, typer.Option("--project", help="The run's project. [dim]default: your only project, or default[/]")
]


def choose_home(option: Path | None) -> Path:
    """Return the state directory: the option, else the environment's, else the default of ``fl up`` or the centre."""
    if option is not None:
        return option
    for name in (discovery.HOME_VARIABLE, VARIABLE):
        if os.environ.get(name):
            return Path(os.environ[name])
    here = discovery.choose_home(None)
    return DEFAULT if not (here / discovery.FEDERATION).exists() and (DEFAULT / "server.toml").exists() else here


def uses_local_federation(home: Path | None, server: str | None) -> bool:
    """Whether a command with these options addresses the federation of ``fl up``."""
    return server is None and SERVER_VARIABLE not in os.environ and is_local_federation(choose_home(home))


def is_local_federation(home: Path) -> bool:
    """Return whether a state directory belongs to a running ``fl up``, and so contains the centre's."""
    return not (home / CONTROL).exists() and (home / CENTRE / CONTROL).exists()


def fork_socket(client: Client) -> Path | None:
    """Return the socket of the fork server, if the client is connected to an ``fl up`` of this account."""
    if client.home is None or client.home.name != CENTRE or not (client.home.parent / discovery.FEDERATION).exists():
        return None
    path = client.home.parent / fork_server.SOCKET_NAME
    return path if path.is_socket() and path.stat().st_uid == os.getuid() else None


@contextlib.contextmanager
def optional_client(
    home: Path | None, server: str | None, token_file: Path | None, ca: Path | None, *, proxy: str | None = None
) -> Iterator[Client | None]:
    """Yield a client for the selected control plane, or ``None`` if no local one is running.

    Raises:
        ConfigError: If there is a URL without a token.
    """
    check_exists(token_file, ca)
    if not is_available(home, server):
        yield None
        return
    from server.client import Client

    with open_client(Client, home, server, token_file, ca, proxy=proxy) as client:
        yield client


@contextlib.contextmanager
def required_client(
    home: Path | None, server: str | None, token_file: Path | None, ca: Path | None, *, proxy: str | None = None
) -> Iterator[Client]:
    """Yield a client for the selected control plane.

    Raises:
        UnreachableError: If none is running.
    """
    with optional_client(home, server, token_file, ca, proxy=proxy) as client:
        if client is None:
            raise not_running(home)
        yield client


def centre(home: Path) -> Path:
    return home / CENTRE if is_local_federation(home) else home


def is_remote(home: Path | None, server: str | None) -> bool:
    return bool(server) or SERVER_VARIABLE in os.environ or remembered_login.is_selected(home, server)


def is_available(home: Path | None, server: str | None) -> bool:
    return is_remote(home, server) or _is_listening(centre(choose_home(home)) / CONTROL)


def open_client(
    kind: type[_C],
    home: Path | None,
    server: str | None,
    token_file: Path | None,
    ca: Path | None,
    *,
    proxy: str | None = None,
) -> _C:
    if proxy is None:
        proxy = os.environ.get(PROXY_VARIABLE)
    if remembered_login.is_selected(home, server):
        from server.client.remembered import open_client

        if token_file or ca or _path(TOKEN_VARIABLE):  # ignoring a token would act as another user
            raise ConfigError(
                f"--token-file, --ca and {TOKEN_VARIABLE} do not apply to the remembered centre",
                hint="omit them, or add --server URL",
                code="needs_server",
            )
        login = remembered_login.load()
        return open_client(kind, login if proxy is None else dataclasses.replace(login, proxy=proxy))
    url = server or os.environ.get(SERVER_VARIABLE)
    if url is None:
        return kind.of_home(centre(choose_home(home)))
    file = token_file or _path(TOKEN_VARIABLE)
    if file is None:
        raise ConfigError(
            "--server needs an access token",
            hint="create one with fl server user token NAME, and pass --token-file FILE; or use fl server login",
        )
    return kind.at(url, file, ca=ca or _path(CA_VARIABLE), name=os.environ.get(TLS_NAME_VARIABLE), proxy=proxy)


def not_running(home: Path | None) -> UnreachableError:
    where = choose_home(home)
    begin = "fl server up" if (where / "server.toml").exists() else "fl up"
    missing = ": no such directory" if home is not None and not home.exists() else ""
    is_starting = any(map(discovery.is_locked, {where, home or discovery.choose_home(None)}))
    hint = "it is still starting or stopping; wait until it prints that it is ready" if is_starting else None
    command = f"{begin} --home {shlex.quote(str(where))}"
    if hint is None and home is None and remembered_login.exists():
        hint = f"{command}; the remembered centre is not used, because {remembered_login.selector()} selects this one"
    return UnreachableError(f"no federation is running in {where}{missing}", hint=hint or command)


def _is_listening(file: Path) -> bool:
    """Return whether the address in ``control.json`` is listening; a killed control plane leaves a stale file."""
    try:
        url = urlsplit(json.loads(file.read_text(encoding="utf-8"))["url"])
        socket.create_connection((url.hostname or "", url.port or 443), ANSWERS_WITHIN_S).close()
    except (FileNotFoundError, ConnectionRefusedError):
        return False
    except (OSError, ValueError, KeyError, TypeError):
        pass  # the client reports the error
    return True


def _path(variable: str) -> Path | None:
    value = os.environ.get(variable)
    return Path(value) if value else None
