"""Where a gateway is reached."""

import re

from fl.errors import ConfigError

ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):(\d{1,5})")


def check_address(address: str) -> str:
    """A gateway's address, if it is ``host:port``; an IPv6 host stands in brackets.

    Raises:
        ConfigError: If it is not.
    """
    found = ADDRESS.fullmatch(address)
    if not found or not 1 <= int(found[2]) <= 65_535:
        raise ConfigError(
            f"{address[:80]!r} is no address", hint="host:port, such as fl.example.org:443 or [2001:db8::1]:443"
        )
    return address
