"""The ``proxy`` key of a site in the fleet file, and the local file with the proxy's credentials."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from fl.config import names
from fl.errors import ConfigError
from fl.system.files import read_secret

PROXY_SECRET = "fl-site-proxy"  # noqa: S105 - the name of a Secret


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ProxyConfig:
    """The ``proxy`` key of a site. A site that sets its own ``url`` inherits no credentials from ``defaults``."""

    url: str | None = None
    """HTTP proxy that supports CONNECT, ``http://host:port``. Empty: connect directly. Unset: ``gateway.proxy``."""

    credentials_file: Path | None = None
    """Local file (mode 0600) with ``user:password`` for Basic authentication. ``apply`` stores it in the Secret."""

    secret: str | None = None
    """Secret in the site's namespace with ``user:password`` under the key ``credentials``. Unset: ``fl-site-proxy``
    if there is a ``credentials_file``, otherwise no authentication."""

    def __post_init__(self) -> None:
        if self.url and "@" in self.url:
            raise ConfigError("proxy.url contains credentials", hint="put user:password into proxy.credentials_file")
        if self.url and not re.fullmatch(r"http://[\w.:\[\]-]+:\d{1,5}/?", self.url):
            raise ConfigError(f"proxy.url is {self.url!r}, must be http://host:port")
        if self.secret is not None:
            names.KUBERNETES.check(self.secret, key="proxy.secret")


@dataclasses.dataclass(frozen=True, slots=True)
class Proxy:
    """The proxy that a site uses according to its chart values, whichever key of the fleet file set it."""

    url: str
    """``http://host:port``; empty if the site connects directly."""
    secret: str
    """Name of the Secret with the credentials; empty if there is none."""
    key: str
    """Key in the Secret."""
    login: str = dataclasses.field(default="", repr=False)
    """``user:password``, if the configured URL contains them."""

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Proxy:
        """Read the proxy from the ``fl-site`` chart's values."""
        gateway = values["gateway"]
        url, secret = gateway.get("proxy") or "", gateway.get("proxySecret") or {}
        login = ""
        if url:
            login, _, address = urlsplit(url if "://" in url else f"//{url}").netloc.rpartition("@")
            url = f"http://{address}"
        return cls(url, secret.get("existingSecret") or "", secret.get("key") or "credentials", unquote(login))


def read_credentials(path: Path) -> str:
    """Return ``user:password`` from a file.

    Raises:
        ConfigError: If the file is missing, can be read by others, or has another format.
    """
    text = read_secret(path)
    if ":" not in text or "\n" in text:
        raise ConfigError(f"{path}, a proxy.credentials_file, must contain one line: user:password")
    return text
