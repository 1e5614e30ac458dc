"""Background threads of the control plane that fill the notification outbox and deliver from it."""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import quote

from fl.console import human_seconds
from fl.errors import FLError, UnreachableError
from fl.notify import email, webhook
from fl.notify.messages import Message
from fl.system.machine.clock import Jumps
from server.home import Home
from server.notifications import conditions
from server.notifications.outbox import Outbox
from server.settings.notify import NotifyConfig
from server.store import Store

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 2.0
CHAT_INTERVAL_S = 1.0
"""Pause between chat messages, because Slack accepts one per second and Teams four."""
CONDITIONS_EVERY_S = 30.0
AFTER_START_S = 120.0
"""Delay before the first check of conditions, because sites are still reconnecting when the centre starts."""


def send(config: NotifyConfig, messages: Sequence[Message], centre: str) -> str:
    """Send notifications and return a description of the response. A webhook is sent only the first.

    Raises:
        ConfigError: If a secret cannot be used.
        DeliveryRejectedError: If the receiver rejected them.
        UnreachableError: If the receiver did not respond.
    """
    if config.webhook:
        return webhook.send(config.webhook, messages[0], centre, timeout_s=webhook.TIMEOUT_S).description
    assert config.email
    return email.send(config.email, messages, centre).description


class Notifier:
    """Collects notifications and delivers them.

    Args:
        store: The store that holds the outbox.
        recipients: The ``[[notify]]`` tables.
        centre: The centre's name in messages.
        certificates: Name and path of each of the centre's own certificates.
        home: The centre's state directory, if its disk space is to be checked.
        public_url: The dashboard's address, if messages are to link to it.
        now: The clock, for tests.
    """

    def __init__(
        self,
        store: Store,
        recipients: Sequence[NotifyConfig],
        centre: str,
        *,
        certificates: Sequence[tuple[str, Path]] = (),
        home: Home | None = None,
        public_url: str = "",
        now: Callable[[], float] = time.time,
    ) -> None:
        self._store, self._recipients, self._centre = store, recipients, centre
        self._certificates, self._home, self._now = certificates, home, now
        self._public_url = public_url
        self._next_s = now() + AFTER_START_S
        self._jumps = Jumps()
        self.outbox = Outbox(store, recipients, now=now)

    def run(self, ended: threading.Event) -> None:
        """Poll until ``ended`` is set. Each recipient has its own thread, so a hanging server delays only that one.

        Shutdown does not wait for deliveries in flight: without a recorded response they are retried after the restart.
        """
        for one in self._recipients:
            argv = (lambda one=one: self.deliver(one), ended)
            threading.Thread(target=_repeat, args=argv, name=f"tell {one.name}", daemon=True).start()
        if self._recipients:
            _repeat(self.collect, ended)

    def collect(self) -> None:
        """Add notifications for new events and conditions to the outbox."""
        self.outbox.collect()
        now_s = self._now()
        if self._jumps.poll():  # until their next writes, the gateway seems to be down and renewals seem overdue
            self._next_s = self._now() + CONDITIONS_EVERY_S
            return
        if not 0 < self._next_s - now_s <= AFTER_START_S:  # larger if the clock was set back
            self._next_s = self._now() + CONDITIONS_EVERY_S
            with self._store.read() as session:
                found = list(conditions.current_conditions(session, now_s, self._certificates, self._home))
            self.outbox.collect_conditions(found)

    def deliver(self, recipient: NotifyConfig) -> None:
        """Deliver a recipient's due notifications."""
        stored = self.outbox.due(recipient.name)
        due = [dataclasses.replace(message, link=_dashboard_link(message, self._public_url)) for message in stored]
        while due:
            messages = due if recipient.email else due[:1]
            due = due[len(messages) :]
            pause_s = self.outbox.record_attempt(messages)
            try:
                answer = send(recipient, messages, self._centre)
            except FLError as err:
                if isinstance(err, UnreachableError) and due:  # the rest would each time out too
                    self.outbox.record_attempt(due)
                    messages, due = [*messages, *due], []
                self.outbox.record_result(messages, err.message, is_delivered=False)
                next_step = f"retrying in {human_seconds(pause_s)}" if pause_s else "giving up"
                log.warning(
                    "could not notify %s: %s: %s; %s", recipient.name, _summarise(messages), err.message, next_step
                )
            else:
                self.outbox.record_result(messages, answer, is_delivered=True)
                log.info("notified %s: %s", recipient.name, _summarise(messages))
            if due and recipient.webhook and recipient.webhook.format != "json":
                time.sleep(CHAT_INTERVAL_S)


def _summarise(messages: Sequence[Message]) -> str:
    return messages[0].summary + (f", and {len(messages) - 1} more" if len(messages) > 1 else "")


def _repeat(step: Callable[[], object], stopped: threading.Event) -> None:
    last_error = ""
    while not stopped.wait(POLL_INTERVAL_S):
        try:
            step()
            last_error = ""
        except FLError as err:  # the store is unavailable
            if err.message != last_error:
                log.warning("%s", err.message)
            last_error = err.message
        except Exception:
            log.exception("unexpected error in the notifier; continuing")


def _dashboard_link(message: Message, public_url: str) -> str:
    """Return the address of the page about a notification's subject; empty without ``control.public_url``."""
    return public_url.rstrip("/") + _dashboard_path(message) if public_url else ""


def _dashboard_path(message: Message) -> str:
    subject = quote(message.subject)
    match message.kind.partition(".")[0]:
        case "run":
            return f"/runs/{subject}"
        case "pipeline":
            return f"/pipelines/{subject}"
        case "model" | "release":
            return "/models"
        case "budget":
            return f"/sites/{subject}"
        case _:  # the subject may be a site, a group of sites or a part of the centre; the overview lists its problem
            return "/"
