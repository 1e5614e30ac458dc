"""Delivers a notification to a webhook, signed according to Standard Webhooks 1.0.0 (standardwebhooks.com)."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import ssl
import time

import httpx

from fl import __version__
from fl.errors import ConfigError, UnreachableError
from server.notifications.errors import DeliveryRejectedError, describe_error
from server.notifications.messages import Message, as_json, one_line
from server.settings.notify import WebhookConfig

TIMEOUT_S = 20.0
"""Deadline for the whole request, however slowly the response arrives."""


def sign(secret: bytes, id: str, at_s: int, body: bytes) -> str:
    """The header ``webhook-signature``: HMAC-SHA256 over id, time and body."""
    signature = hmac.new(secret, f"{id}.{at_s}.".encode() + body, hashlib.sha256).digest()
    return f"v1,{base64.b64encode(signature).decode()}"


def send(config: WebhookConfig, message: Message, centre: str) -> str:
    """Send a message.

    Returns:
        A description of the response, such as ``alerts.example.org answered 204 No Content``.

    Raises:
        ConfigError: If the secret cannot be used.
        DeliveryRejectedError: If the server answers with anything but 2xx.
        UnreachableError: If the connection fails or times out, or the server's certificate is not trusted.
    """
    body, at_s, secret = as_json(message, centre), int(time.time()), config.secret()
    headers = {
        "content-type": "application/json",
        "user-agent": f"fedfleet/{__version__}",
        "webhook-id": message.id,
        "webhook-timestamp": str(at_s),
        "webhook-signature": sign(secret, message.id, at_s, body),
    }
    try:
        return asyncio.run(_post(config, headers, body))
    except TimeoutError as err:
        raise UnreachableError(f"{config.host} did not answer within {TIMEOUT_S:g} s") from err
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as err:
        raise UnreachableError(f"{config.host}: {describe_error(err)}") from err


async def _post(config: WebhookConfig, headers: dict[str, str], body: bytes) -> str:
    # One connection per message, so that surplus response data is not mistaken for the next response.
    async with (
        asyncio.timeout(TIMEOUT_S),
        httpx.AsyncClient(verify=client_tls_context(config.ca_file), timeout=None) as client,  # noqa: S113  # see the line above
        client.stream("POST", config.url, headers=headers, content=body) as response,
    ):
        status_line = f"{config.host} answered {response.status_code} {one_line(response.reason_phrase)}".strip()
        if response.is_redirect:
            raise DeliveryRejectedError(
                f"{status_line}, and redirects are not followed", hint="set webhook.url to the final address"
            )
        if not response.is_success:
            raise DeliveryRejectedError(status_line)
        return status_line


def client_tls_context(ca_file: object) -> ssl.SSLContext:
    """Return a client TLS context that trusts the CAs in a file, or the system's.

    Raises:
        ConfigError: If the file cannot be read or contains no certificate.
    """
    try:
        return ssl.create_default_context(cafile=str(ca_file) if ca_file else None)
    except (OSError, ssl.SSLError) as err:
        raise ConfigError(f"cannot read CA certificates from {ca_file}: {err.strerror or err}") from err
