"""The HTTP layer of ``Client``: requests, pages, errors and reconnection."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import ssl
from collections.abc import Callable, Hashable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar, cast
from urllib.parse import quote

import httpx
from pydantic import TypeAdapter

from fl.errors import ConfigError, FLError, InputError, RefusedError, UnreachableError
from fl.protocol.api_handshake import Handshake
from fl.system.network import proxies
from server import views
from server.client.errors import error_from_response, translated_errors

T = TypeVar("T")

TIMEOUT_S = 30.0
_PROXY_HINT = 'HTTPS_PROXY is used only on request: add --proxy environment, or proxy="environment" in Python'


@dataclasses.dataclass(frozen=True, slots=True)
class Me:
    """The authenticated user."""

    name: str
    role: str
    projects: list[str]
    csrf: str


class Connection:
    """An authenticated connection; see ``Client`` for the arguments."""

    def __init__(
        self,
        url: str,
        token: str,
        *,
        ca: Path | str | None = None,
        name: str | None = None,
        transport: httpx.BaseTransport | None = None,
        proxy: str | None = None,
    ):
        self.url = url.rstrip("/")
        verify: ssl.SSLContext | bool = True
        if ca is not None:
            try:
                verify = ssl.create_default_context(cafile=str(ca))
            except (OSError, ssl.SSLError) as err:
                raise ConfigError(f"cannot load the CA certificates in {ca}: {err}") from err
        self._ca = ca
        self._verify = verify
        self._has_proxy = bool(proxy)
        if proxy and proxy != proxies.ENVIRONMENT:
            proxies.parse(proxy, 'the proxy, unless it is "environment",')
        if proxy and transport is None:
            trusts_environment = proxy == proxies.ENVIRONMENT and ca is None
            context = None if trusts_environment else httpx.create_ssl_context(verify, trust_env=False)
            transport = proxies.Transport(context, proxy)
        self._http = httpx.Client(
            base_url=f"{self.url}/api/v1",
            verify=verify,
            timeout=TIMEOUT_S,
            transport=transport,
            headers={"Authorization": f"Bearer {token}"},
            auth=Handshake(self.url),
            event_hooks={"request": [lambda request: request.extensions.update(sni_hostname=name)] if name else []},
            trust_env=False,
        )
        self._rediscover: Callable[[], Connection] | None = None

    def close(self) -> None:
        """Close the connection."""
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def me(self) -> Me:
        """Return the authenticated user."""
        return self._get(Me, "/me")

    def _get(self, kind: type[T], path: str, **params: Any) -> T:
        return self._request(kind, "GET", path, params=params)

    def _request(self, kind: type[T], method: str, path: str, **options: Any) -> T:
        """Send a request with httpx options, and parse the response."""
        with self._errors():
            response = self._check(self._http.request(method, path, **options))
            return cast(T, _adapter(cast(Hashable, kind)).validate_json(response.content or b"null"))

    def _pages(
        self, kind: type[T], path: str, limit: int | None, *, get: Callable[..., Any] | None = None, **params: Any
    ) -> list[T]:
        get = get or self._get
        found: list[T] = []
        after = ""
        while limit is None or len(found) < limit:
            size = min(1000, limit - len(found)) if limit is not None else 1000
            page = get(views.page.Page[kind], path, **params, limit=size, **({"after": after} if after else {}))  # type: ignore[valid-type]
            found += page.items
            if page.next is None:
                break
            after = page.next
        return found

    def _change(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> dict[str, Any]:
        return self._request(dict[str, Any] | None, method, path, json=body) or {}  # type: ignore[arg-type]

    def _check(self, response: httpx.Response) -> httpx.Response:
        """Return a successful response; otherwise raise the server's error."""
        if response.is_success:
            return response
        response.read()
        raise error_from_response(self.url, response)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with translated_errors(self.url):
                yield
        except (UnreachableError, RefusedError) as err:
            self._reload_ca()
            if self._reconnect():
                raise UnreachableError("the control plane was restarted", hint="try again") from err
            if isinstance(err.__cause__, httpx.ConnectError | httpx.ConnectTimeout) and self._ignores_proxy():
                raise UnreachableError(err.message, hint=err.hint or _PROXY_HINT) from err
            raise

    def _ignores_proxy(self) -> bool:
        """Whether the environment names a proxy for this centre, but the connection is direct."""
        with contextlib.suppress(ConfigError):
            return not self._has_proxy and proxies.proxy_for(httpx.URL(self.url)) is not None
        return False

    def _reload_ca(self) -> None:
        """Read the CA file again for the next connection, so that a long-lived client outlasts a rotation."""
        if isinstance(self._verify, ssl.SSLContext):
            with contextlib.suppress(OSError):
                self._verify.load_verify_locations(cafile=str(self._ca))

    def _reconnect(self) -> bool:
        """Switch to the address and token in the state directory, and return whether they had changed."""
        if self._rediscover is None:
            return False
        try:
            current = self._rediscover()
        except FLError:  # the centre is not running
            return False
        with current:
            if (current.url, current._http.headers) == (self.url, self._http.headers):
                return False
            self.url, self._http, current._http = current.url, current._http, self._http
        return True


@functools.cache
def _adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def segment(name: str) -> str:
    """Quote a name as one segment of a URL path."""
    if name in ("", ".", ".."):
        raise InputError(f"{name!r} is not a valid name")
    return quote(name, safe="")
