"""A typed client for the control plane's API, used by the ``fl`` commands.

Responses are parsed into the dataclasses of ``server.views``. Error responses are raised as the exception that the
server raised, so that a command prints the same error locally and remotely.

Example::

    with Client.of_home(Path(".fedfleet/server")) as client:
        for run in client.runs(state="active"):
            print(run.name, run.words)
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import shlex
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any, Self, Unpack
from urllib.parse import urlsplit

import httpx

from fl.errors import ConfigError, StorageError, UnreachableError
from fl.system.files import read_secret
from fl.system.network.loopback import is_loopback
from server import views
from server.client.admin import AdminMethods
from server.client.connection import TIMEOUT_S, segment
from server.client.files import FileMethods
from server.client.forecasts import ForecastMethods
from server.client.models import ModelMethods, artifact_path, scope
from server.client.parameters import EventQuery, SiteQuery
from server.client.pipelines import PipelineMethods
from server.client.runs import RunMethods
from server.client.upload import Upload

CONTROL = "control.json"
"""Written (0600) to the state directory while the control plane runs: ``url``, ``ca`` and the local ``token``."""

STREAM_TIMEOUT_S = 40.0
"""Read timeout of an event stream; the server sends a keep-alive every 15 s."""
RECONNECT_DELAY_S = 1.0
RECONNECT_TIMEOUT_S = 600.0
"""How long to wait for a restarting control plane; an upgrade on a busy node takes minutes."""

UPLOAD_TIMEOUT_S = 300.0
"""The centre syncs an artifact of up to 2 GiB to disk before it responds."""


@dataclasses.dataclass(frozen=True, slots=True)
class SiteHours:
    """A site's labels and training windows, as in ``views.fleet.SiteRow``."""

    id: str
    labels: Mapping[str, str]
    hours: tuple[tuple[float, float], ...] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class _SiteHoursItems:
    items: list[SiteHours]
    next: str | None


@dataclasses.dataclass(frozen=True, slots=True)
class _SiteHoursPage:
    sites: _SiteHoursItems


class Client(RunMethods, ModelMethods, FileMethods, AdminMethods, ForecastMethods, PipelineMethods):
    """A connection to the control plane.

    Args:
        url: The control plane's URL, e.g. ``https://fl.example.org:8444``.
        token: An access token.
        ca: PEM file of trusted CA certificates; defaults to the system's trust store.
        name: The host name in the server certificate, if it differs from the URL's.
        proxy: An HTTP proxy's URL, or ``environment`` for ``HTTPS_PROXY``, ``NO_PROXY`` and ``SSL_CERT_FILE``.
    """

    home: Path | None = None
    """The centre's state directory, if the client was created from it."""

    @classmethod
    def of_home(cls, home: Path | str, *, at: str | None = None) -> Self:
        """Connect as the local operator to the control plane that runs from a state directory.

        A restart of the centre changes the token and possibly the port. One call then fails with ``UnreachableError``,
        and later calls use the new values.

        Args:
            home: The centre's state directory.
            at: The URL to use instead of the recorded one, if the control plane runs on another host.

        Raises:
            UnreachableError: If the control plane is not running.
        """
        home = Path(home)
        try:
            facts = json.loads((home / CONTROL).read_text(encoding="utf-8"))
            ca = home / facts["ca"] if facts.get("ca") else None
            name = urlsplit(facts["url"]).hostname if at else None
            client = cls(at or facts["url"], facts["token"], ca=ca, name=name)
        except FileNotFoundError as err:
            raise UnreachableError(
                f"no control plane is running in {home}", hint=f"fl server up --home {shlex.quote(str(home))}"
            ) from err
        except (OSError, ValueError, KeyError) as err:
            raise UnreachableError(f"cannot read {home / CONTROL}: {err}") from err
        client._rediscover = functools.partial(cls.of_home, home, at=at)
        client.home = home.absolute()
        return client

    @classmethod
    def at(
        cls,
        url: str,
        token_file: Path | str,
        *,
        ca: Path | str | None = None,
        name: str | None = None,
        proxy: str | None = None,
    ) -> Self:
        """Connect to a control plane by URL, with an access token from a file that only its owner can read.

        Raises:
            ConfigError: If the file cannot be used.
        """
        if not url.startswith(("https://", "http://")):
            raise ConfigError(f"{url[:100]!r} is not a valid control plane URL", hint="https://HOST:8444")
        if url.startswith("http://") and not is_loopback(urlsplit(url).hostname or ""):
            raise ConfigError(
                f"{url[:100]!r} would send the token over a network unencrypted",
                hint="https://HOST:8444",
                code="needs_tls",
            )
        return cls(url, read_secret(Path(token_file)), ca=ca, name=name, proxy=proxy)

    def status(self) -> views.health.Status:
        """Return the health summary and the problems in order of severity."""
        return self._get(views.health.Status, "/status")

    def fleet(self, **wanted: Unpack[SiteQuery]) -> views.fleet.Fleet:
        """Return one page of sites; keyword arguments are the query parameters of ``/sites``."""
        return self._get(views.fleet.Fleet, "/sites", **wanted)

    def site_hours(self) -> list[SiteHours]:
        """Return all active sites, without the half second that ``fleet`` needs to import its result types."""
        sites: list[SiteHours] = []
        after: str | None = ""
        while after is not None:
            page = self._get(_SiteHoursPage, "/sites", state="active", after=after).sites
            sites += page.items
            after = page.next
        return sites

    def site(self, site: str) -> views.fleet.SiteDetail:
        """Return the details of a site."""
        return self._get(views.fleet.SiteDetail, f"/sites/{segment(site)}")

    def history(
        self, last: str = "", *, from_s: float | None = None, to_s: float | None = None
    ) -> views.history.History:
        """Return the fleet's availability, round duration and GPU use.

        Args:
            last: The length of the range: ``1h``, ``6h``, ``24h`` (the default), ``7d``, ``30d``, ``90d`` or ``1y``.
            from_s: Instead of ``last``, the start as a Unix time.
            to_s: The end; by default the current time.
        """
        return self._get(views.history.History, "/history", **_time_range(last, from_s, to_s))

    def site_history(
        self, site: str, last: str = "", *, from_s: float | None = None, to_s: float | None = None
    ) -> views.history.SiteHistory:
        """Return a site's availability; the range is given as for ``history``."""
        path = f"/sites/{segment(site)}/history"
        return self._get(views.history.SiteHistory, path, **_time_range(last, from_s, to_s))

    def datasets(self) -> list[views.datasets.Offer]:
        """Return the named datasets that sites offer to the user's projects."""
        return self._get(list[views.datasets.Offer], "/datasets")

    def events(self, **wanted: Unpack[EventQuery]) -> Generator[Event, None, None]:
        """Yield live events indefinitely. During an outage, yield ``away`` once and reconnect.

        Raises:
            UnreachableError: If the control plane stays unreachable for ten minutes.
            StorageError: If its store stays unavailable for ten minutes.
        """
        params: dict[str, Any] = dict(wanted)
        last_id, last_event_at, is_unreachable = "", time.monotonic(), False
        while True:
            headers = {"Last-Event-ID": last_id} if last_id else {}
            timeout = httpx.Timeout(TIMEOUT_S, read=STREAM_TIMEOUT_S)
            try:
                with (
                    self._errors(),
                    self._http.stream("GET", "/events", params=params, headers=headers, timeout=timeout) as response,
                ):
                    self._check(response)
                    for number, event in _parse_events(response.iter_lines()):
                        last_id, is_unreachable = number or last_id, False
                        yield event
                        last_event_at = time.monotonic()  # after the yield, so that the caller's time is not counted
            except (UnreachableError, StorageError):
                if time.monotonic() - last_event_at > RECONNECT_TIMEOUT_S:
                    raise
                if not is_unreachable:
                    is_unreachable = True
                    yield Event("away", {})
            time.sleep(RECONNECT_DELAY_S)

    def upload_artifact(
        self,
        alias: str,
        file: Path | str,
        digest: str,
        *,
        project: str | None = None,
        progress: Callable[[int], None] = lambda sent_bytes: None,
    ) -> None:
        """Upload an ONNX file in parts, and continue an interrupted upload. The centre verifies its SHA-256 ``digest``.

        Raises:
            UnreachableError: If six attempts in a row fail. Another call continues after the last part received.
        """
        with Path(file).open("rb") as source:
            upload = Upload(self, artifact_path(alias, digest), scope(project), source, progress)
            upload.run(UPLOAD_TIMEOUT_S)


def _time_range(last: str, from_s: float | None, to_s: float | None) -> dict[str, object]:
    return {
        name: value for name, value in {"range": last, "from": from_s, "to": to_s}.items() if value not in ("", None)
    }


def server_url() -> str | None:
    """Return the control plane's URL from ``FEDFLEET_SERVER``, if set."""
    return os.environ.get("FEDFLEET_SERVER") or None


@dataclasses.dataclass(frozen=True, slots=True)
class Event:
    """A live event from the control plane."""

    topic: str
    """Special topics: ``again`` (events were missed), ``alive`` (keep-alive), ``away`` (connection lost)."""
    facts: Mapping[str, Any]
    ends_batch: bool = True
    """False if the centre has sent another event together with this one."""


def _parse_events(lines: Iterator[str]) -> Iterator[tuple[str, Event]]:
    """Parse lines into pairs of id and event; an event without data is a keep-alive."""
    number, topic, data = "", "message", ""
    for line in lines:
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        match field:
            case "id":
                number = value
            case "event":
                topic = value
            case "data":
                data += value
            case "" if not line:
                yield number, Event(topic, json.loads(data), bool(number)) if data else Event("alive", {})
                number, topic, data = "", "message", ""
