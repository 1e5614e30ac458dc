"""The ``[gateway]`` table of ``server.toml``: listen addresses, per-site limits and timeouts."""

from __future__ import annotations

import dataclasses
from typing import Annotated

from fl.config.bounds import Positive, PositiveInt, Range, check_bounds
from fl.errors import ConfigError

MIB = 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig:
    """The ``[gateway]`` table: the mTLS endpoint that sites connect to."""

    listen: tuple[str, ...] = ("[::]:8443",)
    """Addresses (``host:port``) on which the gateway listens for sites. ``[::]`` accepts IPv4 and IPv6."""

    health: str | None = None
    """Address (``host:port``) of the plain HTTP endpoints ``/live`` and ``/ready``. Disabled by default."""

    hold_s: Annotated[float, Range(at_least=1, at_most=28)] = 25.0
    """Maximum duration of a site's long poll, in seconds. It must stay below Flower's client timeout of 30 s."""

    calls_per_s: Positive = 200.0
    """Sustained rate limit per site, in calls per second."""

    calls_burst: PositiveInt = 1000
    """Number of calls that a site may make in a burst before ``calls_per_s`` applies."""

    max_concurrent_calls: Annotated[int, Range(at_least=4)] = 32
    """Maximum number of concurrent calls per site."""

    reply_mib: PositiveInt = 65536
    """Maximum total size of a site's reply, or of one uploaded file, in MiB."""

    heartbeats_per_s: Positive = 2.0
    """Heartbeats per second sent to SuperLink for all sites together. With more sites, each lease gets longer."""

    lost_after_s: Annotated[float, Range(at_least=1)] = 45.0
    """Seconds without a call after which a site counts as offline. A busy SuperNode calls every 21 to 27 s."""

    def __post_init__(self) -> None:
        check_bounds(self, "gateway.")
        if not self.listen:
            raise ConfigError("gateway.listen is empty", hint='listen = ["[::]:8443"]')
        for address in (*self.listen, *filter(None, [self.health])):
            host, _, port = address.rpartition(":")
            if not host or not port.isdigit():
                raise ConfigError(f"gateway: address {address!r} must be host:port")
