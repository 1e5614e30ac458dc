"""The ``[notify]`` table of ``site.toml``. Only a site that has the table imports this module."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, get_args

from fl.config import load
from fl.errors import ConfigError
from fl.notify.settings import EmailConfig, WebhookConfig

Kind = Literal["study.waits", "approval.ends", "budget.ends", "token.ends", "policy.closed"]
KINDS: tuple[Kind, ...] = get_args(Kind)

_PROXY = re.compile(r"http://(?:[A-Za-z0-9._-]+|\[[0-9A-Fa-f:]+\]):(?P<port>[0-9]{1,5})/?")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class NotifySettings:
    """Notifications to the site's owner. Relative paths start at the state directory."""

    about: tuple[Kind, ...] = KINDS
    """The kinds to send."""

    email: EmailConfig | None = None
    """E-mail settings, with the same keys as in [`server.toml`](server-file.md)."""

    webhook: WebhookConfig | None = None
    """Webhook settings, with the same keys as in [`server.toml`](server-file.md)."""

    proxy: str = ""
    """HTTP CONNECT proxy for the webhook, `http://host:port`; empty connects directly. The link's `proxy` and the
    environment variable `https_proxy` are ignored."""

    proxy_credentials_file: Path | None = None
    """File (mode 0600) with `user:password` for that proxy's Basic authentication, not URL-encoded."""

    def __post_init__(self) -> None:
        if self.email is None and self.webhook is None:
            raise ConfigError("notify has no destination", hint="add [notify.email] or [notify.webhook], or remove it")
        if not self.about:
            raise ConfigError("notify.about is empty", hint=f"list any of {', '.join(KINDS)}, or omit it")
        if self.proxy:
            self._check_proxy()
        elif self.proxy_credentials_file:
            raise ConfigError("notify.proxy_credentials_file is set without notify.proxy", hint="set both, or neither")

    def _check_proxy(self) -> None:
        address = _PROXY.fullmatch(self.proxy)
        if address is None or not 0 < int(address["port"]) < 65536:
            raise ConfigError(
                "notify.proxy must be http://host:port",
                hint="put any user and password in notify.proxy_credentials_file",
            )
        if self.webhook is None:
            raise ConfigError("notify.proxy applies only to a webhook", hint="remove it, and use a local mail relay")


def parse(table: Mapping[str, object]) -> NotifySettings:
    """Validate the table.

    Raises:
        ConfigError: If it is invalid.
    """
    return load(NotifySettings, table, table="notify")
