"""Implements ``fl server notify``: reports each recipient's delivery status and sends test notifications."""

from __future__ import annotations

import dataclasses
import secrets
import time

from fl.errors import ConfigError, FLError
from fl.notify.messages import Message
from server.home import Home
from server.notifications.notifier import send
from server.notifications.outbox import pending_by_recipient
from server.settings.control_plane import ControlPlaneConfig
from server.settings.notify import Kind


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RecipientFacts:
    """A recipient and its delivery status."""

    name: str
    to: str
    about: tuple[Kind, ...]
    waiting: int
    """Undelivered notifications that will be retried."""
    answer: str
    """The response to the test, or to the last delivery."""
    is_told: bool = True
    """False if a test notification failed."""


def recipients(home: Home, *, is_trial: bool) -> list[RecipientFacts]:
    """Return the status of all recipients.

    Args:
        home: The centre's state directory.
        is_trial: Whether to send each a test notification.

    Raises:
        ConfigError: If no recipient is configured, or one is invalid.
    """
    config = ControlPlaneConfig.of(home.config())
    if not config.notify:
        raise ConfigError(
            f"{home.config_file} has no [[notify]] table, so no notifications are sent",
            hint="add one with an email or a webhook",
        )
    store, centre, found = home.open_store(config.server), config.server.hosts[0], []
    known = pending_by_recipient(store)
    store.close()
    for recipient in config.notify:
        number, answer = known.get(recipient.name, (0, ""))
        is_told = True
        if is_trial:
            summary = "this is a test notification"
            test = Message(
                id=secrets.token_hex(16), kind="test", subject="", at_s=time.time(), summary=summary, action=""
            )
            try:
                answer = send(recipient, [test], centre)
            except FLError as err:
                answer, is_told = err.message_with_hint, False
        addresses = ", ".join(recipient.email.to if recipient.email else ())
        to = recipient.webhook.receiver if recipient.webhook else addresses
        found.append(
            RecipientFacts(
                name=recipient.name, to=to, about=recipient.about, waiting=number, answer=answer, is_told=is_told
            )
        )
    return found
