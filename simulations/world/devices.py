"""System heterogeneity for ``SimulatedWorld``: speed, bandwidth and availability (``[[devices]]``, ``[[links]]``).

The presets are orders of magnitude, for experiments that need a plausible mix. To model a specific fleet, use its own
numbers. ``samples_per_s`` assumes a small network such as the digits CNN, so scale it to the task; a run's report shows
the throughput of real machines.
"""

from __future__ import annotations

import dataclasses
import datetime
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar

from fl import seeding
from fl.config import check_range, load, time_windows, unknown
from fl.config.bounds import NonNegative, Positive, Range, check_bounds
from fl.errors import ConfigError
from fl.protocol.hours import Spans
from simulations.world.clock import START_TIME_S

HOUR_S = 3600.0

AVAILABILITY: Mapping[str, tuple[float, ...]] = {
    "always": (1.0,) * 24,
    "nights": (0.9,) * 6 + (0.1,) * 16 + (0.9,) * 2,
    "office": (0.05,) * 8 + (0.95,) * 10 + (0.05,) * 6,
}
"""Probability of being online, by local hour. ``nights`` has the shape of phones that are idle, charging and on an
unmetered network (Bonawitz et al. 2019, "Towards Federated Learning at Scale", fig. 5), ``office`` of workstations."""

DEVICES: Mapping[str, Mapping[str, Any]] = {
    "phone": {"samples_per_s": 400.0, "watts": 4.0, "availability": "nights"},
    "jetson": {"samples_per_s": 4_000.0, "watts": 15.0},
    "workstation": {"samples_per_s": 20_000.0, "watts": 250.0, "availability": "office"},
    "server": {"samples_per_s": 100_000.0, "watts": 500.0},
}
"""Device presets, selected by name."""

LINKS: Mapping[str, Mapping[str, Any]] = {
    "fibre": {"down_mbit_s": 250.0, "up_mbit_s": 100.0, "latency_ms": 10.0},
    "dsl": {"down_mbit_s": 50.0, "up_mbit_s": 10.0, "latency_ms": 25.0},
    "lte": {"down_mbit_s": 30.0, "up_mbit_s": 8.0, "latency_ms": 50.0},
    "satellite": {"down_mbit_s": 10.0, "up_mbit_s": 1.0, "latency_ms": 600.0},
}
"""Link presets, selected by name."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DeviceConfig:
    """One ``[[devices]]`` table: a device type that a share of the sites has."""

    TABLE: ClassVar[str] = "devices"

    name: str
    """Its name. A preset's name (``phone``, ``jetson``, ``workstation``, ``server``) supplies the omitted keys."""

    share: Positive = 1.0
    """Share of the sites with this device, relative to the other entries."""

    samples_per_s: Positive = 1_000.0
    """Training throughput in examples per second."""

    watts: NonNegative = 0.0
    """Power draw during training."""

    availability: str | tuple[float, ...] = "always"
    """Probability that such a site is online in each local hour: 24 numbers, or ``always``, ``nights`` or
    ``office``."""

    hours: tuple[str, ...] | None = None
    """Training windows, as in a site's policy: `Sat 01:00-05:00 Europe/Berlin`. If unset, work is always allowed.
    Outside the windows a site stays online but refuses work."""

    utc_offset_h: Annotated[float, Range(at_least=-14, at_most=14)] = 0.0
    """Its local time, as hours ahead of UTC; the run begins on a Monday at 00:00 UTC."""

    def __post_init__(self) -> None:
        check_bounds(self, "devices.")
        self.by_hour()
        for text in self.hours or ():
            time_windows.parse(text)

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> DeviceConfig:
        """Load one entry of a scenario, with a preset's values as defaults."""
        return load(cls, {**DEVICES.get(str(table.get("name")), {}), **table}, table=cls.TABLE)

    def by_hour(self) -> tuple[float, ...]:
        """Return the probability of being online for each local hour.

        Raises:
            ConfigError: If ``availability`` is neither a known word nor 24 probabilities.
        """
        if isinstance(self.availability, str):
            if self.availability not in AVAILABILITY:
                raise unknown("availability", self.availability, AVAILABILITY)
            return AVAILABILITY[self.availability]
        if len(self.availability) != 24:
            raise ConfigError(f"devices.availability has {len(self.availability)} numbers, must be 24, one per hour")
        for value in self.availability:
            check_range("devices.availability", value, at_least=0, at_most=1)
        return self.availability


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LinkConfig:
    """One ``[[links]]`` table: a network link type that a share of the sites has."""

    TABLE: ClassVar[str] = "links"

    name: str
    """Its name. A preset's name (``fibre``, ``dsl``, ``lte``, ``satellite``) supplies the omitted keys."""

    share: Positive = 1.0
    """Share of the sites with this link, relative to the other entries."""

    down_mbit_s: Positive = 100.0
    """Download bandwidth in Mbit/s."""

    up_mbit_s: Positive = 20.0
    """Upload bandwidth in Mbit/s."""

    latency_ms: NonNegative = 20.0
    """One-way latency."""

    def __post_init__(self) -> None:
        check_bounds(self, "links.")

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> LinkConfig:
        """Load one entry of a scenario, with a preset's values as defaults."""
        return load(cls, {**LINKS.get(str(table.get("name")), {}), **table}, table=cls.TABLE)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The time, traffic and energy of one request at one site."""

    device: str
    link: str
    down_s: float
    compute_s: float
    up_s: float
    down_bytes: int
    up_bytes: int
    energy_j: float

    @property
    def seconds(self) -> float:
        """Time from the request to the reply."""
        return self.down_s + self.compute_s + self.up_s


class Equipment:
    """Assigns devices and links to sites from the seed and the site's name, so that no per-site state is stored.

    Args:
        devices: The device types. Without any, training takes no time.
        links: The link types. Without any, transfers take no time.
        seed: The population's seed.
        named: Explicit assignments by site (``device`` and ``link`` in a fleet file).
    """

    def __init__(
        self,
        devices: Sequence[DeviceConfig],
        links: Sequence[LinkConfig],
        seed: int,
        named: Mapping[str, Mapping[str, Any]] | None = None,
    ) -> None:
        self.devices, self.links, self._seed, self._named = devices, links, seed, named or {}
        self._have_hours = any(device.hours for device in devices)
        for kind, known in (("device", devices), ("link", links)):
            names = {entry.name for entry in known}
            for entry in self._named.values():
                if kind in entry and entry[kind] not in names:
                    raise unknown(kind, str(entry[kind]), names)

    def cost(self, site: str, *, samples: int, down_bytes: int, up_bytes: int) -> Cost:
        """Return a site's cost of downloading, training on ``samples`` examples, and uploading."""
        device = self._assigned("device", site, self.devices)
        link = self._assigned("link", site, self.links)
        compute_s = samples / device.samples_per_s if device else 0.0
        latency_s = link.latency_ms / 1e3 if link else 0.0
        return Cost(
            device=device.name if device else "",
            link=link.name if link else "",
            down_s=latency_s + (8 * down_bytes / (link.down_mbit_s * 1e6) if link else 0.0),
            compute_s=compute_s,
            up_s=latency_s + (8 * up_bytes / (link.up_mbit_s * 1e6) if link else 0.0),
            down_bytes=down_bytes,
            up_bytes=up_bytes,
            energy_j=compute_s * device.watts if device else 0.0,
        )

    @property
    def is_always_online(self) -> bool:
        """Whether every site is always online."""
        return all(min(device.by_hour()) == 1 for device in self.devices)

    def is_online(self, site: str, now_s: float) -> bool:
        """Return whether a site is online. Availability is sampled once per simulated hour."""
        device = self._assigned("device", site, self.devices)
        if device is None:
            return True
        hour = math.floor(now_s / HOUR_S)
        chance = device.by_hour()[math.floor(hour + device.utc_offset_h) % 24]
        return bool(chance == 1 or _uniform(self._seed, "there", site, hour) < chance)

    def opens_s(self, site: str, now_s: float) -> float | None:
        """Return when a site's next training window opens, in seconds since the run began; ``None`` if it is open."""
        device = self._assigned("device", site, self.devices) if self._have_hours else None
        if device is None or not device.hours:
            return None
        allowed = [_window(text) for text in device.hours]
        now = datetime.datetime.fromtimestamp(START_TIME_S + now_s, datetime.UTC)
        if time_windows.is_open(allowed, now):
            return None
        return min(window.next_start(now).timestamp() for window in allowed) - START_TIME_S

    def hours(self, sites: Sequence[str], now_s: float) -> dict[str, Spans | None]:
        """Return the sites' training windows for the next days; empty if no device has any."""
        if not self._have_hours:
            return {}
        now = datetime.datetime.fromtimestamp(START_TIME_S + now_s, datetime.UTC)
        spans = {
            device.name: time_windows.spans([[_window(text) for text in device.hours or ()]], now)
            for device in self.devices
        }
        return {site: spans[self._assigned("device", site, self.devices).name] for site in sites}

    def _assigned(self, kind: str, site: str, known: Sequence[Any]) -> Any:
        if not known:
            return None
        if name := self._named.get(site, {}).get(kind):
            return next(entry for entry in known if entry.name == name)
        drawn = _uniform(self._seed, kind, site) * sum(entry.share for entry in known)
        for entry in known:
            drawn -= entry.share
            if drawn < 0:
                return entry
        return known[-1]


@functools.cache
def _window(text: str) -> time_windows.Window:
    return time_windows.parse(text)


def _uniform(seed: int, *purpose: str | int) -> float:
    """Return a number in [0, 1) that depends only on the seed and the purpose."""
    return seeding.derive(seed, *purpose) / 2.0**63
