"""Validates gateway addresses, for join tokens and the centre's settings."""

import re

from fl.errors import ConfigError

ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):(\d{1,5})")


def check_address(address: str) -> str:
    """Validate and return a ``host:port`` address. An IPv6 host must be in brackets.

    Raises:
        ConfigError: If the address is invalid.
    """
    found = ADDRESS.fullmatch(address)
    if not found or not 1 <= int(found[2]) <= 65_535:
        raise ConfigError(
            f"{address[:80]!r} is not an address", hint="host:port, such as fl.example.org:443 or [2001:db8::1]:443"
        )
    return address
