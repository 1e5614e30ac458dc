"""Unit prices for run cost estimates: the ``[prices]`` table of ``server.toml`` and of ``fl run report --prices``."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

from fl.config import load, read_toml
from fl.config.bounds import NonNegative, check_bounds
from fl.errors import ConfigError

J_PER_KWH = 3.6e6
GIB = 1 << 30
GPUS = ("cuda", "xpu", "mps")
"""Device types whose training time counts as GPU time."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Prices:
    """The ``[prices]`` table of ``server.toml``: unit prices for cost estimates. Without it, only usage is shown."""

    kwh: NonNegative = 0.0
    """Price per kilowatt-hour of measured GPU energy."""

    gpu_hour: NonNegative = 0.0
    """Price per hour of training on a GPU."""

    cpu_hour: NonNegative = 0.0
    """Price per CPU core-hour."""

    gib: NonNegative = 0.0
    """Price per GiB transferred in either direction."""

    currency: str = "EUR"
    """Currency of the prices."""

    def __post_init__(self) -> None:
        check_bounds(self, "prices.")

    @property
    def is_set(self) -> bool:
        """Whether any price is non-zero."""
        return any((self.kwh, self.gpu_hour, self.cpu_hour, self.gib))

    def cost(
        self, *, energy_j: float | None, gpu_s: float | None, cpu_s: float | None, size_bytes: float | None
    ) -> float | None:
        """Return the cost of the known amounts in ``currency``; ``None`` if no amount that has a price is known."""
        parts = (
            (self.kwh, energy_j, J_PER_KWH),
            (self.gpu_hour, gpu_s, 3600),
            (self.cpu_hour, cpu_s, 3600),
            (self.gib, size_bytes, GIB),
        )
        costs = [price * amount / unit for price, amount, unit in parts if price and amount is not None]
        return sum(costs) if costs else None


NO_PRICES = Prices()


def read_prices(path: Path) -> Prices:
    """Read the ``[prices]`` table of a file, which may be a whole ``server.toml``.

    Raises:
        ConfigError: If the file cannot be read, has no such table, or a price is invalid.
    """
    table: dict[str, Any] | None = read_toml(path).get("prices")
    if table is None:
        raise ConfigError(
            f"{path} has no [prices] table", hint="add [prices] with kwh, gpu_hour, cpu_hour, gib, currency"
        )
    return load(Prices, table, table="prices")
