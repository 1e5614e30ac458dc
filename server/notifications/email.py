"""Delivers a batch of the centre's notifications as one e-mail."""

from __future__ import annotations

from collections.abc import Sequence

from fl._notify import email
from fl._notify.email import TIMEOUT_S as TIMEOUT_S
from fl._notify.messages import Message
from fl._notify.settings import EmailConfig


def send(config: EmailConfig, messages: Sequence[Message], centre: str) -> str:
    """Send the notifications and describe the response. Raises the errors of ``fl._notify.email.send``."""
    return email.send(config, messages, centre, timeout_s=TIMEOUT_S).description
