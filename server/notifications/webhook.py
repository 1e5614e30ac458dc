"""Delivers one of the centre's notifications to a webhook."""

from __future__ import annotations

from fl._notify import webhook
from fl._notify.messages import Message
from fl._notify.settings import WebhookConfig
from fl._notify.webhook import PAYLOADS as PAYLOADS
from fl._notify.webhook import TEAMS_CAVEAT as TEAMS_CAVEAT
from fl._notify.webhook import TIMEOUT_S as TIMEOUT_S
from fl._notify.webhook import client_tls_context as client_tls_context
from fl._notify.webhook import sign as sign


def send(config: WebhookConfig, message: Message, centre: str) -> str:
    """Send a notification and describe the response. Raises the errors of ``fl._notify.webhook.send``."""
    return webhook.send(config, message, centre, timeout_s=TIMEOUT_S).description
