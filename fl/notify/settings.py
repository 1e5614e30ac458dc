"""The destinations of notifications, in ``server.toml`` and ``site.toml``."""

from __future__ import annotations

import base64
import dataclasses
from email.errors import HeaderParseError
from email.headerregistry import Address
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from fl.errors import ConfigError
from fl.system.files import read_secret

LOOPBACK = ("127.0.0.1", "::1", "localhost")
SECRET_PREFIX, SECRET_BYTES = "whsec_", range(24, 65)
"""Secret format of Standard Webhooks 1.0.0."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class WebhookConfig:
    """The ``webhook`` of a ``notify`` table: Slack, Teams, or an endpoint that receives signed JSON."""

    format: Literal["json", "slack", "teams"] = "json"
    """Payload: ``json`` (Standard Webhooks), ``slack`` (an incoming webhook) or ``teams`` (a Workflows webhook)."""

    url: str | None = None
    """Endpoint URL. It must use HTTPS unless the host is this machine. Redirects are not followed."""

    url_file: Path | None = None
    """File (mode 0600) with the URL, instead of ``url``. Required for Slack and Teams, whose URLs are secrets."""

    secret_file: Path | None = None
    """File (mode 0600) with the signing secret: ``whsec_`` and 24 to 64 bytes in base64. Required for ``json``."""

    ca_file: Path | None = None
    """PEM file of the CAs that verify the endpoint's TLS certificate. Default: the system's trust store."""

    def __post_init__(self) -> None:
        if self.format != "json" and self.url_file is None:
            raise ConfigError(
                f"notify.webhook.url_file is missing: the URL of a {self.receiver} webhook is a secret",
                hint="write the URL into a file with mode 0600, and set url_file instead of url",
            )
        if bool(self.url) == (self.url_file is not None):
            raise ConfigError("notify.webhook needs exactly one of url and url_file")
        if self.url:
            _check_url(self.url, "notify.webhook.url", quote=f" is {self.url[:100]!r}, which")
        if self.format == "json" and self.secret_file is None:
            raise ConfigError(
                "notify.webhook.secret_file is missing", hint='set it, or set format = "slack" or "teams"'
            )

    @property
    def host(self) -> str:
        """The host name in ``url``; empty with ``url_file``. The rest of the URL may be secret."""
        return urlsplit(self.url or "").hostname or ""

    @property
    def receiver(self) -> str:
        """The receiver's name in messages. It reveals no part of a URL in ``url_file``."""
        return {"slack": "Slack", "teams": "Teams"}.get(self.format) or self.host or "the webhook"

    def read_url(self) -> str:
        """Return the URL. ``url_file`` is read on each call, so that a replaced URL needs no restart.

        Raises:
            ConfigError: If the file cannot be read, is readable by other users, or has no valid URL.
        """
        if self.url_file is None:
            return self.url or ""
        url = read_secret(self.url_file)
        _check_url(url, f"the URL in {self.url_file}")
        return url

    def secret(self) -> bytes:
        """Read the signing secret; empty if there is no ``secret_file``.

        Raises:
            ConfigError: If the file cannot be read, is readable by other users, or has no valid secret.
        """
        if self.secret_file is None:
            return b""
        text = read_secret(self.secret_file).removeprefix(SECRET_PREFIX)
        try:
            secret = base64.b64decode(text, validate=True)
        except ValueError:
            secret = b""
        if len(secret) not in SECRET_BYTES:
            raise ConfigError(
                f"{self.secret_file} does not contain a valid webhook secret",
                hint=f'echo "{SECRET_PREFIX}$(head -c 32 /dev/urandom | base64)" > {self.secret_file}',
            )
        return secret


def _check_url(url: str, where: str, *, quote: str = "") -> None:
    """Refuse an invalid or insecure URL. Errors contain at most its host name, unless ``quote`` has more."""
    try:
        parts = urlsplit(url)
        host, has_port = parts.hostname, parts.port != 0
    except ValueError:  # a non-numeric port, or a malformed IPv6 address
        host, has_port = None, False
    has_bad_character = not url.isprintable() or set(url) & set(" \\<>\"'")
    if not host or not has_port or parts.scheme not in ("http", "https") or has_bad_character:
        raise ConfigError(
            f"{where}{quote} is not a valid HTTP(S) URL", hint="use the form https://alerts.example.org/fedfleet"
        )
    if parts.password or parts.username:
        raise ConfigError(
            f"{where} contains a user name or password before {host}",
            hint="remove it: the receiver authenticates notifications by their signature",
        )
    if parts.scheme == "http" and host not in LOOPBACK:
        raise ConfigError(
            f"{where} connects to {host} without TLS", hint=f"use https://{host}, with ca_file for a private CA"
        )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EmailConfig:
    """The ``email`` of a ``notify`` table: the recipients and the SMTP server."""

    to: tuple[str, ...]
    """Recipient addresses."""

    sender: str
    """Sender (``From``) address."""

    server: str
    """SMTP server, ``host:port``."""

    encryption: Literal["starttls", "tls", "none"] = "starttls"
    """``starttls`` (usually port 587), ``tls`` (implicit TLS, port 465), or ``none``, which allows no password."""

    user: str = ""
    """SMTP user name. If empty, no authentication is used."""

    password_file: Path | None = None
    """File (mode 0600) with the SMTP password."""

    ca_file: Path | None = None
    """PEM file of the CAs that verify the SMTP server's TLS certificate. Default: the system's trust store."""

    def __post_init__(self) -> None:
        if not self.to:
            raise ConfigError("notify.email.to is empty", hint='to = ["night@example.org"]')
        for key, address in (("sender", self.sender), *(("to", recipient) for recipient in self.to)):
            try:
                parts = Address(addr_spec=address)
            except (ValueError, HeaderParseError, IndexError):
                parts = Address()
            if not parts.domain or not parts.username:
                raise ConfigError(
                    f"notify.email.{key} has {address[:100]!r}, which is not an e-mail address",
                    hint="use the form night@example.org",
                )
        host, _, port = self.server.rpartition(":")
        if not host or not host.isprintable() or not port.isdigit() or not 0 < int(port) < 65536:
            raise ConfigError(
                f"notify.email.server is {self.server[:100]!r}, must be host:port",
                hint='server = "smtp.example.org:587"',
            )
        if bool(self.user) != (self.password_file is not None):
            raise ConfigError("notify.email.user and notify.email.password_file must be set together")
        if self.user and self.encryption == "none":
            raise ConfigError(
                "notify.email would send a password without encryption",
                hint='set encryption = "starttls", or remove user',
            )

    @property
    def place(self) -> tuple[str, int]:
        """Host and port of the SMTP server."""
        host, _, port = self.server.rpartition(":")
        return host.strip("[]"), int(port)

    def password(self) -> str:
        """Read the SMTP password; empty if no user is set.

        Raises:
            ConfigError: If the file cannot be read, is readable by other users, or contains non-ASCII characters.
        """
        password = read_secret(self.password_file) if self.password_file else ""
        if not password.isascii():  # smtplib would fail with a message that reveals the character
            raise ConfigError(
                f"{self.password_file} contains non-ASCII characters, which cannot be sent",
                hint="choose another password",
            )
        return password
