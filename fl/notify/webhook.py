"""Delivers a notification to a webhook. With a secret, it is signed according to Standard Webhooks 1.0.0."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import logging
import re
import ssl
import time
from typing import Literal

import httpx

from fl import __version__
from fl.errors import ConfigError, UnreachableError
from fl.notify.chat import as_slack, as_teams
from fl.notify.errors import DeliveryRejectedError, describe_error
from fl.notify.messages import Message, Receipt, as_json, one_line
from fl.notify.settings import WebhookConfig
from fl.system.network import proxies

TIMEOUT_S = 20.0
"""Deadline for the whole request, however slowly the response arrives."""

Route = httpx.Proxy | Literal["direct", "environment"]
"""How a webhook is reached. ``environment`` follows ``https_proxy`` and ``no_proxy``."""

PAYLOADS = {"json": as_json, "slack": as_slack, "teams": as_teams}
TEAMS_CAVEAT = "; this does not confirm that the card was posted: check the channel or the workflow's run history"
"""A workflow responds before it runs, so it returns 202 even if posting the card then fails."""


def sign(secret: bytes, id: str, at_s: int, body: bytes) -> str:
    """The header ``webhook-signature``: HMAC-SHA256 over id, time and body."""
    signature = hmac.new(secret, f"{id}.{at_s}.".encode() + body, hashlib.sha256).digest()
    return f"v1,{base64.b64encode(signature).decode()}"


def send(
    config: WebhookConfig, message: Message, origin: str, *, timeout_s: float = TIMEOUT_S, route: Route = "environment"
) -> Receipt:
    """Send a message.

    Returns:
        A description of the response, such as ``alerts.example.org answered 204 No Content``.

    Raises:
        ConfigError: If the URL or the secret cannot be used.
        DeliveryRejectedError: If the server answers with anything but 2xx.
        UnreachableError: If the connection fails or times out, or the server's certificate is not trusted.
    """
    url, body = config.read_url(), PAYLOADS[config.format](message, origin)
    headers = {"content-type": "application/json", "user-agent": f"fedfleet/{__version__}"}
    if secret := config.secret():
        at_s = int(time.time())
        headers |= {
            "webhook-id": message.id,
            "webhook-timestamp": str(at_s),
            "webhook-signature": sign(secret, message.id, at_s, body),
        }
    logging.getLogger("httpx").setLevel(logging.WARNING)  # at INFO, it logs the URL of each request
    try:
        return Receipt(asyncio.run(_post(config, url, headers, body, timeout_s, route)))
    except TimeoutError:
        raise UnreachableError(f"{config.receiver} did not answer within {timeout_s:g} s") from None
    except httpx.ProxyError as err:
        # The proxy's reason phrase could name the host of a secret URL.
        reason = describe_error(err).partition(" ")[0] if config.url_file else describe_error(err)
        raise UnreachableError(f"{config.receiver}: the proxy answered {reason}") from None
    except (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as err:
        # Errors other than those of the connection may quote the URL, or a response that echoes it.
        is_safe = not config.url_file or isinstance(err, (httpx.NetworkError, OSError))
        raise UnreachableError(f"{config.receiver}: {describe_error(err) if is_safe else type(err).__name__}") from None


async def _post(
    config: WebhookConfig, url: str, headers: dict[str, str], body: bytes, timeout_s: float, route: Route
) -> str:
    context = client_tls_context(config.ca_file)
    is_local = httpx.URL(url).scheme == "http"  # allowed only on loopback, and a proxy could read it
    proxy: httpx.Proxy | httpx.URL | None = None
    if route == "environment":
        proxy = proxies.proxy_for(httpx.URL(url))
    elif isinstance(route, httpx.Proxy) and not is_local:
        proxy = route
    # One connection per message, so that surplus response data is not mistaken for the next response.
    async with (
        asyncio.timeout(timeout_s),
        httpx.AsyncClient(verify=context, proxy=proxy, trust_env=False, timeout=None) as client,  # noqa: S113  # see the line above
        client.stream("POST", url, headers=headers, content=body) as response,
    ):
        status = response.status_code
        # The receiver's own reason phrase could echo a secret URL.
        phrase = httpx.codes.get_reason_phrase(status) if config.url_file else one_line(response.reason_phrase)
        status_line = f"{config.receiver} answered {status} {phrase}".strip()
        if response.is_redirect:
            raise DeliveryRejectedError(
                f"{status_line}, and redirects are not followed",
                hint=f"set webhook.{'url_file' if config.url_file else 'url'} to the final address",
            )
        if not response.is_success:
            code = await _slack_error_code(response, url) if config.format == "slack" else ""
            raise DeliveryRejectedError(f"{status_line} ({code})" if code else status_line)
        return status_line + (TEAMS_CAVEAT if config.format == "teams" else "")


async def _slack_error_code(response: httpx.Response, url: str) -> str:
    """Return the error code that Slack sends as the body, such as ``channel_is_archived``; empty for any other body."""
    async for chunk in response.aiter_raw():
        code = chunk.decode(errors="replace")
        return code if re.fullmatch("[a-z_]{1,60}", code) and code not in url else ""
    return ""


def client_tls_context(ca_file: object) -> ssl.SSLContext:
    """Return a client TLS context that trusts the CAs in a file, or the system's.

    Raises:
        ConfigError: If the file cannot be read or contains no certificate.
    """
    try:
        return ssl.create_default_context(cafile=str(ca_file) if ca_file else None)
    except (OSError, ssl.SSLError) as err:
        raise ConfigError(f"cannot read CA certificates from {ca_file}: {err.strerror or err}") from err
