"""The ``[[notify]]`` tables of ``server.toml``: the recipients of webhook and e-mail notifications."""

from __future__ import annotations

import dataclasses
from typing import Annotated, Literal, get_args

from fl.config.bounds import Range, check_bounds
from fl.config.lines import is_one_line
from fl.errors import ConfigError
from fl.notify.settings import EmailConfig, WebhookConfig

Kind = Literal[
    "run.ended",
    "run.failed",
    "run.waits",
    "site.away",
    "site.fails",
    "certificate.ends",
    "budget.ends",
    "release.failed",
    "release.waiting",
    "release.completed",
    "model.drift",
    "model.warning",
    "disk.low",
    "pipeline.failed",
    "pipeline.rejected",
    "pipeline.suspended",
    "model.promoted",
    "centre.backup_overdue",
    "centre.backup_failed",
]
KINDS: tuple[Kind, ...] = get_args(Kind)
DEFAULT_KINDS: tuple[Kind, ...] = tuple(
    kind for kind in KINDS if not kind.startswith(("release.", "model.", "disk.", "pipeline.", "centre.backup_overdue"))
)
"""The kinds about runs, sites and failed backups. A recipient must ask for the others."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class NotifyConfig:
    """A ``[[notify]]`` table: one recipient of notifications."""

    name: str = ""
    """Unique name, under which undelivered notifications are stored. Default: ``webhook`` or ``email``."""

    about: tuple[Kind, ...] = DEFAULT_KINDS
    """The kinds to send. Default: all except those about releases, models, pipelines, disks and overdue backups."""

    run_waits_minutes: Annotated[float, Range(at_least=1)] = 60.0
    """Minutes that a run waits for sites before ``run.waits`` is sent. Waits for a training window do not count."""

    site_offline_minutes: Annotated[float, Range(at_least=1)] = 15.0
    """Minutes that a site is offline before ``site.away`` is sent."""

    webhook: WebhookConfig | None = None
    """Webhook settings. Set exactly one of ``webhook`` and ``email``."""

    email: EmailConfig | None = None
    """E-mail settings. Set exactly one of ``webhook`` and ``email``."""

    def __post_init__(self) -> None:
        if (self.webhook is None) == (self.email is None):
            raise ConfigError("notify needs exactly one of webhook and email", hint="use a [[notify]] table for each")
        check_bounds(self, "notify.")
        if not self.about:
            raise ConfigError("notify.about is empty", hint=f"list any of {', '.join(KINDS)}, or omit it")
        if len(self.name) > 64 or not is_one_line(self.name):
            raise ConfigError(f"notify.name is {self.name[:80]!r}, must be up to 64 printable characters")
        if not self.name:
            object.__setattr__(self, "name", "webhook" if self.webhook else "email")

    def check_secret(self) -> None:
        """Check that the recipient's secrets can be read and are valid.

        Raises:
            ConfigError: If one is not.
        """
        if self.webhook:
            self.webhook.read_url()
            self.webhook.secret()
        elif self.email:
            self.email.password()


def check_names(recipients: tuple[NotifyConfig, ...]) -> None:
    """Check that the recipients' names are unique.

    Raises:
        ConfigError: If two recipients have the same name.
    """
    names = [recipient.name for recipient in recipients]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(
                f"two [[notify]] tables have the name {name}", hint='give each a unique name: name = "night shift"'
            )
