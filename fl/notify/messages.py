"""The notification type, and its rendering as a webhook's JSON body or as an e-mail."""

from __future__ import annotations

import dataclasses
import datetime
import hashlib
import json
from collections.abc import Sequence
from email.headerregistry import Address
from email.message import EmailMessage
from email.utils import format_datetime

from fl.notify.settings import EmailConfig
from fl.system.text import one_line as collapsed

MAX_LINE_LENGTH = 500
MAX_LISTED = 50
"""Maximum number of notifications listed in one e-mail."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """A notification."""

    id: str
    """Stable across retries, so that receivers can deduplicate."""
    kind: str
    subject: str
    """The run, the site, or an alias or pipeline as ``PROJECT/NAME``."""
    at_s: float
    """Unix time at which the event happened or the condition began."""
    summary: str
    action: str
    """The suggested command."""
    link: str = ""
    """The page about the subject, in the dashboard or the owner's console; empty if there is none."""

    @property
    def time(self) -> datetime.datetime:
        """``at_s`` in UTC."""
        return datetime.datetime.fromtimestamp(self.at_s, datetime.UTC)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OwnerMessage(Message):
    """A site's notification to its owner. The renderers' argument ``centre`` is then the site's name."""


@dataclasses.dataclass(frozen=True, slots=True)
class Receipt:
    """The response to an accepted notification."""

    description: str
    is_partial: bool = False
    """Whether some recipients were rejected."""


def one_line(text: str) -> str:
    """Reduce untrusted text to one printable line of bounded length, safe for headers, e-mails and terminals."""
    line = collapsed(text, unprintable=" ")
    return line if len(line) <= MAX_LINE_LENGTH else f"{line[: MAX_LINE_LENGTH - 1]}…"


def as_json(message: Message, centre: str) -> bytes:
    """The body of a webhook: type, time and data, as Standard Webhooks recommends.

    Example:
        >>> as_json(Message(id="a", kind="test", subject="", at_s=0, summary="hello", action=""), "fl.example.org")
        b'{"type":"test","timestamp":"1970-01-01T00:00:00Z","data":{"centre":"fl.example.org","subject":"","summary":"hello","action":""}}'
    """
    is_for_owner = isinstance(message, OwnerMessage)
    origin = {"site" if is_for_owner else "centre": centre}
    if message.link or is_for_owner:
        origin["link"] = message.link
    body = {
        "type": message.kind,
        "timestamp": message.time.isoformat().replace("+00:00", "Z"),
        "data": {
            **origin,
            "subject": message.subject,
            "summary": message.summary,
            "action": message.action,
        },
    }
    return json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()


def as_email(messages: Sequence[Message], centre: str, config: EmailConfig) -> EmailMessage:
    """Return one e-mail that lists the notifications, with the first in its subject."""
    mail = EmailMessage()
    more = f", and {len(messages) - 1} more" if len(messages) > 1 else ""
    mail["Subject"] = f"{centre}: {messages[0].summary[:120]}{more}"
    mail["From"] = Address("fedfleet", addr_spec=config.sender)
    mail["To"] = [Address(addr_spec=address) for address in config.to]
    mail["Date"] = format_datetime(datetime.datetime.now(datetime.UTC))
    # The id depends only on the notifications, so that a repeated e-mail can be recognised as a duplicate.
    digest = hashlib.sha256(" ".join(message.id for message in messages).encode()).hexdigest()[:32]
    mail["Message-ID"] = f"<{digest}@{config.sender.rpartition('@')[2]}>"
    mail["Auto-Submitted"] = "auto-generated"  # RFC 3834: suppresses automatic replies
    parts = []
    for message in messages[:MAX_LISTED]:
        part = f"{message.time:%Y-%m-%d %H:%M} UTC  {message.summary}"
        for action in filter(None, (message.link, message.action)):
            part += f"\n    {action}"
        parts.append(part)
    if len(messages) > MAX_LISTED:
        parts.append(f"{len(messages) - MAX_LISTED} more: fl run list, fl server site list, fl model status")
    mail.set_content("\n\n".join(parts) + f"\n\n-- \nfedfleet at {centre}\n")
    return mail
