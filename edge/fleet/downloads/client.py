"""HTTP for downloads: mirror, proxies, redirects, registry tokens, retries and resumption.

Messages show addresses only through ``shown``, because a login or a query can be a secret.
"""

from __future__ import annotations

import base64
import contextlib
import json
import netrc
import os
import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TypeVar

import httpx

from fl import console
from fl.errors import ConfigError, UnreachableError
from fl.system.backoff import backoff_s
from fl.system.network.loopback import is_loopback
from fl.system.network.proxies import default_context, proxy_for
from fl.system.network.proxies import parse as parse

T = TypeVar("T")

ATTEMPTS = 5
"""Consecutive failures without progress after which a download is given up."""

FIRST_DELAY_S = 1.0
LONGEST_DELAY_S = 60.0
MAX_REDIRECTS = 10
MAX_DOCUMENT_BYTES = 16 << 20
TIMEOUT = httpx.Timeout(60, connect=15)
TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)

PROXY_HINT = "check HTTPS_PROXY and HTTP_PROXY (http://USER:PASSWORD@HOST:PORT), and NO_PROXY"


class TransientError(Exception):
    """A failure that another attempt may not have."""

    def __init__(self, cause: str, delay_s: float = 0.0) -> None:
        super().__init__(cause)
        self.delay_s = delay_s


def shown(address: str | httpx.URL) -> str:
    """Return an address without its login, query and fragment."""
    return str(httpx.URL(address).copy_with(userinfo=b"", query=None, fragment=None))


class Client:
    """Sends GET requests for publishers' addresses.

    Args:
        mirror: If set, ``https://HOST/PATH`` is requested as ``MIRROR/HOST/PATH``.
        ca: PEM certificates to trust in addition to the system's.
    """

    def __init__(self, mirror: str | None = None, ca: Path | None = None) -> None:
        self._mirror = parse(mirror, "--mirror or FEDFLEET_MIRROR") if mirror else None
        self._ca = ca
        self._transports: dict[tuple[str, httpx.URL | None], httpx.HTTPTransport] = {}
        if ca is not None:
            _trust(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ca)

    def close(self) -> None:
        """Close all connections."""
        for transport in self._transports.values():
            transport.close()

    def locate(self, address: str) -> httpx.URL:
        """Return the address that is requested for a publisher's."""
        url = parse(address, "the address of a download")
        if self._mirror is None or _origin(url) == _origin(self._mirror):
            return url.copy_with(userinfo=b"")
        return httpx.URL(f"{shown(self._mirror).rstrip('/')}/{url.netloc.decode()}{url.raw_path.decode()}")

    def is_authentic(self, address: str) -> bool:
        """Return whether the network cannot alter the response unnoticed."""
        url = self.locate(address)
        return url.scheme == "https" or is_loopback(url.host)

    def read(self, address: str, headers: Mapping[str, str] | None = None) -> bytes:
        """Return a small document."""
        url = self.locate(address)

        def attempt() -> bytes:
            with self._open(url, headers or {}) as response:
                return _body(url, response)

        return _retry(url, attempt, lambda: 0)

    def download(
        self, address: str, part: Path, headers: Mapping[str, str], progress: Callable[[int, int | None], None]
    ) -> None:
        """Complete the file ``part``. The caller verifies it, because its start may be that of another file."""
        url = self.locate(address)
        part.touch()

        def attempt() -> None:
            offset = part.stat().st_size
            remainder = {"Range": f"bytes={offset}-"} if offset else {}
            with self._open(url, {**headers, **remainder}) as response:
                if response.status_code == httpx.codes.REQUESTED_RANGE_NOT_SATISFIABLE:
                    return  # nothing follows the offset
                start, total = _extent(response)
                with part.open("r+b") as file:
                    file.truncate(file.seek(min(start, offset)))
                    for chunk in response.iter_raw():
                        file.write(chunk)
                        progress(file.tell(), total)
                    if total is not None and file.tell() < total:
                        raise TransientError("the response is incomplete")

        _retry(url, attempt, lambda: part.stat().st_size)

    @contextlib.contextmanager
    def _open(self, url: httpx.URL, headers: Mapping[str, str]) -> Iterator[httpx.Response]:
        response = self._follow(url, headers)
        challenge = response.headers.get("WWW-Authenticate", "")
        if response.status_code == httpx.codes.UNAUTHORIZED and challenge.lower().startswith("bearer "):
            response.close()
            challenger = response.request.url
            response = self._follow(challenger, headers, self._token(challenger, challenge))
        with contextlib.closing(response):
            self._check_status(url, response)
            yield response

    def _follow(self, url: httpx.URL, headers: Mapping[str, str], token: str = "") -> httpx.Response:
        """Follow redirects. A login or token is sent only to the origin that it is for."""
        target = url
        for _ in range(MAX_REDIRECTS + 1):
            request = httpx.Request("GET", target, headers=headers, extensions={"timeout": TIMEOUT.as_dict()})
            request.headers.update({"User-Agent": "fedfleet", "Accept-Encoding": "identity"})
            if token and _origin(target) == _origin(url):
                request.headers["Authorization"] = f"Bearer {token}"
            elif login := self._login(target):
                request.headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
            response = self._transport(target).handle_request(request)
            response.request = request
            if not response.has_redirect_location:
                return response
            response.close()
            target = target.join(response.headers["Location"])
            if target.scheme not in ("https", request.url.scheme):
                raise _failure(url, f"it redirects to {shown(target)}, which is not HTTPS")
        raise _failure(url, "it redirects endlessly")

    def _token(self, url: httpx.URL, challenge: str) -> str:
        """Get a registry's token ("Token Authentication Specification" in distribution/distribution)."""
        fields = dict(re.findall(r'(\w+)="([^"]*)"', challenge))
        realm = parse(fields.get("realm", ""), f"the token service of {shown(url)}")
        query = {name: fields[name] for name in ("service", "scope") if name in fields}
        service = self.locate(str(realm.copy_merge_params(query)))
        if service.scheme not in ("https", url.scheme):
            raise _failure(url, f"its token service {shown(service)} is not HTTPS")
        with contextlib.closing(self._follow(service, {})) as response:
            self._check_status(url, response)
            with contextlib.suppress(ValueError, KeyError, AttributeError):
                answer = json.loads(_body(service, response))
                return str(answer.get("token") or answer["access_token"]).strip()
        raise _failure(url, f"{shown(service)} returned no token")

    def _login(self, url: httpx.URL) -> str:
        if self._mirror is not None and self._mirror.userinfo and _origin(url) == _origin(self._mirror):
            return f"{self._mirror.username}:{self._mirror.password}"
        try:
            # Not ``authenticators``, which would give the default entry to every publisher.
            user, _, password = netrc.netrc(os.environ.get("NETRC")).hosts[url.host]
        except (OSError, KeyError, ValueError, netrc.NetrcParseError):
            return ""
        return f"{user}:{password}"

    def _transport(self, url: httpx.URL) -> httpx.HTTPTransport:
        proxy_url = proxy_for(url)
        key = (url.scheme, proxy_url)
        if key not in self._transports:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if url.scheme == "https" or proxy_url is not None:  # loading the CAs is slow
                context = default_context(keeps_public=True)
            if self._ca is not None:
                _trust(context, self._ca)
            proxy = None
            if proxy_url is not None:
                proxy = httpx.Proxy(proxy_url, ssl_context=context if proxy_url.scheme == "https" else None)
            self._transports[key] = httpx.HTTPTransport(verify=context, proxy=proxy)
        return self._transports[key]

    def _check_status(self, url: httpx.URL, response: httpx.Response) -> None:
        status = response.status_code
        if status == 200 or (status in (206, 416) and "Range" in response.request.headers):
            return
        cause = f"{response.request.url.host} answered {status} {httpx.codes.get_reason_phrase(status)}"
        if status in TRANSIENT_STATUSES:
            delay = response.headers.get("Retry-After", "")
            raise TransientError(cause, float(delay) if delay.isdecimal() else 0.0)
        if status == 407 or (status == 403 and proxy_for(response.request.url)):
            raise _failure(url, cause, PROXY_HINT)
        if status in (401, 403):
            raise _failure(url, cause, "check the name; if it needs a login, put that in ~/.netrc, with mode 600")
        if self._mirror is not None:
            raise _failure(url, cause, "fill the mirror with fl fleet bundle mirror, and use that command's lock file")
        raise _failure(url, cause, "check the version or address in the bundle file")


def _retry(url: httpx.URL, attempt: Callable[[], T], received_bytes: Callable[[], int]) -> T:
    failures = 0
    most_bytes = received_bytes()
    while True:
        try:
            return attempt()
        except TransientError as err:
            transient = err
        except httpx.RequestError as err:
            _check_transient(url, err)
            transient = TransientError(str(err).rstrip(".") or "the connection failed")
        except httpx.InvalidURL:
            raise _failure(url, "it redirects to an invalid address") from None
        if received_bytes() > most_bytes:
            most_bytes = received_bytes()
            failures = 0
        failures += 1
        cause = str(transient)
        if proxy := proxy_for(url):
            cause += f" (through the proxy {proxy.netloc.decode()})"
        if failures == ATTEMPTS:
            raise _failure(url, cause, "check the network, HTTPS_PROXY or --mirror; the same command resumes")
        delay_s = backoff_s(failures - 1, FIRST_DELAY_S, LONGEST_DELAY_S)
        delay_s = min(max(delay_s, transient.delay_s), LONGEST_DELAY_S)
        console.say(f"{shown(url)}: {cause}; trying again in {delay_s:.0f} s")
        time.sleep(delay_s)


def _check_transient(url: httpx.URL, error: httpx.RequestError) -> None:
    """Raise the final error if another attempt cannot help."""
    if isinstance(error, httpx.ProxyError) and str(error)[:1] == "4":  # httpcore starts with the status
        raise _failure(url, f"the proxy answered {error}", PROXY_HINT) from None
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            hint = "if a proxy or mirror uses your organisation's CA, pass it with --ca"
            raise _failure(url, f"the certificate is not trusted: {cause.verify_message}", hint) from None
        cause = cause.__cause__ or cause.__context__


def _extent(response: httpx.Response) -> tuple[int, int | None]:
    """Return the offset of a response's body in the file, and the file's size if it is known."""
    content_range = re.fullmatch(r"bytes (\d+)-\d+/(?:(\d+)|\*)", response.headers.get("Content-Range", ""))
    if content_range:
        return int(content_range[1]), int(content_range[2]) if content_range[2] else None
    length = response.headers.get("Content-Length", "")
    return 0, int(length) if length.isdecimal() else None


def _body(url: httpx.URL, response: httpx.Response) -> bytes:
    body = bytearray()
    for chunk in response.iter_bytes():
        body += chunk
        if len(body) > MAX_DOCUMENT_BYTES:
            raise _failure(url, f"it is larger than {console.human_bytes(MAX_DOCUMENT_BYTES)}")
    return bytes(body)


def _trust(context: ssl.SSLContext, ca: Path) -> None:
    try:
        context.load_verify_locations(ca)
    except OSError as err:
        raise ConfigError(f"cannot read a certificate from {ca}", hint="--ca takes a PEM file") from err


def _origin(url: httpx.URL) -> tuple[str, bytes]:
    return url.scheme, url.netloc


def _failure(url: httpx.URL, cause: str, hint: str | None = None) -> UnreachableError:
    return UnreachableError(f"cannot download {shown(url)}: {cause}", hint=hint)
