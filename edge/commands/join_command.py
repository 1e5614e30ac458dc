"""``fl site join``: generate this site's keys and enrol with a join token."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from edge.commands.options import HomeOption, PolicyOption, home_of
from fl import console
from fl.errors import ConfigError


def join(
    token: Annotated[
        str, typer.Argument(metavar="TOKEN|@FILE|-", help="The join token; from a file with @, from stdin with -.")
    ],
    home: HomeOption = None,
    proxy: Annotated[str, typer.Option(help="HTTP proxy for the gateway connection, http://host:port.")] = "",
    new_keys: Annotated[bool, typer.Option("--new-keys", help="Replace all existing keys.")] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for the operator's approval.")] = True,
    proxy_credentials_file: Annotated[
        Path | None, typer.Option(help="File with user:password for the proxy, mode 0600; it must stay in place.")
    ] = None,
    policy: PolicyOption = None,
) -> None:
    """Enrol this site with a join token.

    Generates the site's keys and stores the certificates that the centre issues. The private keys never leave the site.
    Other users of this machine can see command-line arguments, so prefer @FILE or -. Without --policy, a new site
    gets the strict policy, which runs no custom code without your approval.
    """
    from edge.enrolment.identity import join as join_with
    from edge.reports import policy_report
    from fl.link.token import decode

    decoded = decode(read_token(token))
    console.say(f"joining as {decoded.site} at {decoded.gateways[0]}; CA {decoded.fingerprint}")
    is_approved = join_with(
        decoded,
        home_of(home),
        say=console.say,
        proxy=proxy,
        proxy_credentials_file=proxy_credentials_file,
        new_keys=new_keys,
        wait=wait,
        policy=policy,
    )
    if not is_approved:
        console.say("run the same command again after the operator has approved the site")
        return
    for warning in policy_report.warnings(home_of(home)):
        console.warn(warning)


def read_token(source: str) -> str:
    """Read a join token from a command-line argument: the token itself, ``@FILE``, or ``-`` for stdin.

    Raises:
        ConfigError: If the file cannot be read.
    """
    if source == "-":
        return sys.stdin.read()
    if not source.startswith("@"):
        return source
    try:
        return Path(source[1:]).read_text(encoding="ascii")
    except (OSError, UnicodeDecodeError) as err:
        raise ConfigError(f"cannot read {source[1:]}: {getattr(err, 'strerror', None) or 'not a join token'}") from err
