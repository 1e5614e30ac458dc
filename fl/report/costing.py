"""Prices resource usage, and says what the sum covers. Reports, usage views and forecasts all use this."""

from __future__ import annotations

import dataclasses

from fl.report.prices import Prices


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The amounts that have prices. ``None`` means unknown."""

    energy_j: float | None
    gpu_s: float | None
    cpu_s: float | None
    up_bytes: int | None
    down_bytes: int | None
    lacks_reports: bool = False
    """Whether some sites or runs have no resource reports."""
    lacks_energy: bool = False
    """Whether some trainings may have used a GPU that measures no energy."""

    def priced(self, prices: Prices) -> tuple[float | None, str]:
        """Return the cost, and a note on what it covers or why it is unknown. Without prices, the note is empty."""
        energy_j = 0.0 if self.energy_j is None and self.gpu_s == 0 else self.energy_j
        sizes = [size for size in (self.up_bytes, self.down_bytes) if size is not None]
        size_bytes = sum(sizes) if sizes else None
        cost = prices.cost(energy_j=energy_j, gpu_s=self.gpu_s, cpu_s=self.cpu_s, size_bytes=size_bytes)
        computing = _split(
            ("GPU time", prices.gpu_hour, self.gpu_s),
            ("CPU time", prices.cpu_hour, self.cpu_s),
            ("GPU energy", prices.kwh, energy_j),
        )
        traffic = _split(("uploads", prices.gib, self.up_bytes), ("downloads", prices.gib, self.down_bytes))
        unknown = [*computing.unknown, *traffic.unknown]
        if cost is None:
            return None, f"no figures for {_listed(unknown)}" if unknown else ""
        covered = ["traffic"] if traffic.known and not traffic.unknown else traffic.known
        if computing.known:
            covered.append("completed training")
            if self.lacks_energy and prices.kwh and energy_j:
                unknown.append("unmeasured energy")
            if self.lacks_reports:
                unknown.append("runs or sites without resource reports")
            unknown += ["evaluation", "idle time"]
        note = f"for {_listed(covered)} only"
        return cost, f"{note}; omits {_listed(unknown)}" if unknown else note


def describe(cost: float | None, currency: str, note: str) -> str:
    """Format a cost with its note; empty without prices.

    Example:
        >>> describe(None, "EUR", "no figures for GPU time")
        'unknown: no figures for GPU time'
    """
    if cost is None:
        return f"unknown: {note}" if note else ""
    return f"{cost:.2f} {currency}, {note}" if note else f"{cost:.2f} {currency}"


@dataclasses.dataclass(frozen=True, slots=True)
class _Names:
    known: list[str]
    unknown: list[str]


def _split(*parts: tuple[str, float, float | None]) -> _Names:
    """Divide the names of the parts that have a price by whether their amount is known."""
    return _Names(
        known=[name for name, price, amount in parts if price and amount is not None],
        unknown=[name for name, price, amount in parts if price and amount is None],
    )


def _listed(names: list[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last
