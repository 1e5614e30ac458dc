"""Sends a message to the owner's mail server or webhook, and records the outcome for ``fl site status``."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TypeVar

import httpx

from edge.home import Home
from edge.notify.events import digest
from edge.site_file import SiteFile
from edge.status import deliveries
from fl.errors import ConfigError, FLError
from fl.notify import email, site_settings, webhook
from fl.notify.messages import OwnerMessage, Receipt
from fl.notify.settings import EmailConfig, WebhookConfig
from fl.notify.site_settings import NotifySettings
from fl.system.files import read_secret

Config = TypeVar("Config", EmailConfig, WebhookConfig)


@dataclasses.dataclass(frozen=True, slots=True)
class Destination:
    """``notify.email`` or ``notify.webhook``. Secrets are read for each message, so a new one needs no restart."""

    name: str
    config: EmailConfig | WebhookConfig
    settings: NotifySettings
    home: Home
    site_id: str

    @property
    def audience(self) -> str:
        """A digest of who receives the messages."""
        if isinstance(self.config, EmailConfig):
            return digest(sorted(self.config.to))
        return digest(self.config.format, self.config.url)

    def send(self, message: OwnerMessage) -> Receipt:
        """Send a message.

        Raises:
            FLError: If a secret is unusable, or the receiver is unreachable or rejects the message.
        """
        try:
            if isinstance(self.config, EmailConfig):
                receipt = email.send(self.config, [message], self.site_id)
            else:
                receipt = webhook.send(self.config, message, self.site_id, route=self._route())
        except FLError as err:
            deliveries.record_failure(self.home, self.name, err.message_with_hint)
            raise
        if receipt.is_partial:
            deliveries.record_failure(self.home, self.name, receipt.description)
        else:
            deliveries.clear_failure(self.home, self.name)
        return receipt

    def _route(self) -> webhook.Route:
        if not self.settings.proxy:
            return "direct"
        login = None
        if self.settings.proxy_credentials_file:
            path = self.home.path / self.settings.proxy_credentials_file
            user, colon, password = read_secret(path).partition(":")
            if not colon:
                raise ConfigError(f"{path} has no user:password", hint="write one line, without quotes or URL encoding")
            login = (user, password)
        try:
            return httpx.Proxy(self.settings.proxy, auth=login)
        except httpx.InvalidURL as err:
            raise ConfigError(f"notify.proxy is invalid: {err}", hint="use the form http://host:port") from err


def destinations_of(home: Home, site: SiteFile) -> list[Destination]:
    """Return the configured destinations; none if notifications are off."""
    if not site.notify:
        return []
    settings = site_settings.parse(site.notify)
    destinations = []
    if settings.webhook:
        destinations.append(Destination("webhook", _resolve_paths(settings.webhook, home), settings, home, site.id))
    if settings.email:
        destinations.append(Destination("email", _resolve_paths(settings.email, home), settings, home, site.id))
    return destinations


def _resolve_paths(config: Config, home: Home) -> Config:
    values = dataclasses.asdict(config)
    for name, value in values.items():
        if isinstance(value, Path):
            values[name] = home.path / value
    return type(config)(**values)
