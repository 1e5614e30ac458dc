"""Polls the status of a site's model servers, and detects their crashes."""

from __future__ import annotations

import concurrent.futures
import dataclasses
import http.client
import json
import socket
import time
from collections.abc import Callable

from edge.home import Home
from edge.site_file import ServingSettings, SiteFile, split_address
from fl.config import load
from fl.errors import ConfigError
from fl.serving import status
from fl.system.files import read_secret

HOST = "127.0.0.1"
SERVER_FILE, STATUS_TOKEN_FILE = "server.json", "status.token"
TIMEOUT_S = 2.0
MAX_SERVERS, MAX_STATUS_BYTES = 32, 64 * 1024 * 1024
REFUSED_PER_CRASH_S = 10.0
"""A crash loop may be too fast to observe, so each such period of refused connections counts as a crash."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServerFile:
    """``server.json``, which ``fl site run`` writes about the model server that it supervises.

    Attributes:
        url: Where clients reach the server.
        pid: Its process ID; 0 if it is not running.
        status_port: Its status port on loopback.
        crashes_s: The Unix times at which a signal last killed it.
        problem: Why it is not running, for the owner only.
    """

    url: str = ""
    pid: int = 0
    status_port: int = 0
    crashes_s: tuple[float, ...] = ()
    problem: str = ""


def url_of(settings: ServingSettings) -> str:
    """Return where clients reach the model server. The scheme of servers that run elsewhere is unknown."""
    return settings.address if settings.servers else f"{'https' if settings.tls_cert else 'http'}://{settings.address}"


def read_server_file(home: Home) -> ServerFile:
    """Return ``server.json``, or the defaults if there is none."""
    try:
        return load(ServerFile, json.loads((home.serving / SERVER_FILE).read_bytes()))
    except (OSError, ValueError, TypeError, ConfigError):
        return ServerFile()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Poll:
    """The result of polling all servers once.

    Attributes:
        statuses: The documents of the servers that answered.
        crashes: The number of crashes since the last poll.
        is_outage: Whether that crash was inferred from refused connections. Kubernetes delays restarts, so an outage
            may last long after its cause was removed.
        is_refused: Whether servers exist elsewhere, and all refuse connections.
    """

    statuses: tuple[status.Status, ...] = ()
    crashes: int = 0
    is_outage: bool = False
    is_refused: bool = False


class Servers:
    """The supervised model server, or all addresses of ``serving.servers``.

    Args:
        home: The state directory.
        site: The site's configuration.
        clock: Returns the monotonic time.
    """

    def __init__(self, home: Home, site: SiteFile, clock: Callable[[], float] = time.monotonic) -> None:
        self._home, self._site, self._clock = home, site, clock
        self._last_crash_s = max(read_server_file(home).crashes_s, default=0.0)
        self._instances: dict[str, str] = {}
        self._refused_since: dict[str, float] = {}
        self._pool = concurrent.futures.ThreadPoolExecutor(MAX_SERVERS, "status")
        self._lookup: concurrent.futures.Future[list[str]] | None = None
        self._addresses: list[str] = []

    def poll(self) -> Poll:
        """Poll every server. A server that is unreachable or gives an invalid answer is left out."""
        return self._poll_remote() if self._site.serving.servers else self._poll_supervised()

    def _poll_supervised(self) -> Poll:
        server = read_server_file(self._home)
        crashes = sum(at_s > self._last_crash_s for at_s in server.crashes_s)
        self._last_crash_s = max((self._last_crash_s, *server.crashes_s))
        if not server.pid:
            return Poll(crashes=crashes)
        try:
            found = _fetch(HOST, server.status_port, read_secret(self._home.serving / STATUS_TOKEN_FILE))
        except ConfigError:
            return Poll(crashes=crashes)
        return Poll(statuses=(found,) if isinstance(found, status.Status) else (), crashes=crashes)

    def _poll_remote(self) -> Poll:
        host, port = split_address(self._site.serving.servers)
        addresses = self._resolve(host, port)
        answers = dict(zip(addresses, self._pool.map(lambda it: _fetch(it, port, ""), addresses), strict=True))
        # A replica that is scaled down leaves DNS, whereas a container that crashes is restarted at the same address.
        self._instances = {address: it for address, it in self._instances.items() if address in answers}
        self._refused_since = {
            address: self._refused_since.get(address, self._clock())
            for address, answer in answers.items()
            if isinstance(answer, ConnectionRefusedError) and address in self._instances
        }
        is_outage, has_restarted, statuses = False, False, {}
        for address, since in self._refused_since.items():
            if self._clock() - since >= REFUSED_PER_CRASH_S:
                self._refused_since[address] = self._clock()
                is_outage = True
        for address, answer in answers.items():
            if isinstance(answer, status.Status):
                # Replicas that restart together, as after a reboot of their node, count once.
                has_restarted |= self._instances.get(address, answer.instance) != answer.instance
                self._instances[address] = answer.instance
                statuses[answer.instance] = answer  # one server may have an IPv4 and an IPv6 address
        is_refused = bool(answers) and all(isinstance(answer, ConnectionRefusedError) for answer in answers.values())
        return Poll(
            statuses=tuple(statuses.values()),
            crashes=int(has_restarted or is_outage),
            is_outage=is_outage and not has_restarted,
            is_refused=is_refused,
        )

    def _resolve(self, host: str, port: int) -> list[str]:
        """Return the host's addresses. While DNS is slow or down, the last ones are used, so that rollbacks work."""
        self._lookup = self._lookup or self._pool.submit(_addresses, host, port)
        if concurrent.futures.wait([self._lookup], TIMEOUT_S).done:
            if self._lookup.exception() is None:
                self._addresses = self._lookup.result()
            self._lookup = None
        return self._addresses


def _addresses(host: str, port: int) -> list[str]:
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as err:
        if err.errno == socket.EAI_AGAIN:
            raise
        return []  # a headless Service without pods has no record
    return sorted({str(address[0]) for *_, address in found})[:MAX_SERVERS]


def _fetch(host: str, port: int, token: str) -> status.Status | Exception:
    connection = http.client.HTTPConnection(host, port, timeout=TIMEOUT_S)
    try:
        connection.request("GET", status.PATH, headers={"Authorization": f"Bearer {token}"} if token else {})
        return status.Status.from_json(connection.getresponse().read(MAX_STATUS_BYTES))
    except (OSError, http.client.HTTPException, ConfigError) as err:
        return err
    finally:
        connection.close()
