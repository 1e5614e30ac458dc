"""Format statistics over seeds (mean ± standard deviation) and costs for the tables of simulation reports."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from fl.report import formatting
from simulations.report.comparison import Comparison, VariantSummary
from simulations.report.reach import Reached
from simulations.report.variants import Stat

Text = Callable[[float | None], str]

MAX_DIGITS = 5
"""Maximum number of decimal places. Smaller values use four significant digits instead."""

J_PER_WH = 3600

UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def over_seeds(stat: Stat | None, text: Text, *, of: int | None = None) -> str:
    """Format a mean and its standard deviation.

    Args:
        stat: The statistic.
        text: Formats one value.
        of: The total number of seeds, shown if some seeds have no value.

    Example:
        >>> over_seeds(Stat.of([0.9, 0.92]), partial(formatting.metric, "accuracy"))
        '91.0 ± 1.4 %'
        >>> over_seeds(Stat.of([0.9]), partial(formatting.metric, "accuracy"), of=2)
        '90.0 % (1 of 2)'
    """
    if stat is None:
        return formatting.NOTHING
    mean, std = text(stat.mean), text(stat.std)
    if stat.low < stat.high:
        (number, _, unit), (small, _, same) = mean.partition(" "), std.partition(" ")
        is_one_unit = unit == same and " " not in unit  # 1 min 04 s has two
        if not is_one_unit:
            mean = f"{mean} ± {std}"
        elif float(small):  # omit a standard deviation that rounds to zero
            mean = f"{number} ± {small} {unit}".rstrip()
    return f"{mean} ({stat.count} of {of})" if of is not None and stat.count < of else mean


def of_metric(name: str, stat: Stat | None, *, of: int | None = None) -> str:
    """Format a metric. Unless it is a percentage, its precision is two digits of the standard deviation.

    Example:
        >>> of_metric("loss", Stat.of([0.9123, 1.0321]))
        '0.972 ± 0.085'
    """
    text: Text = partial(formatting.metric, name)
    if stat and stat.std > 0 and not formatting.is_share(name):
        digits = max(0, 1 - math.floor(math.log10(stat.std)))
        if digits <= MAX_DIGITS:
            text = partial(_fixed, digits)
    return over_seeds(stat, text, of=of)


def final(line: VariantSummary, name: str) -> str:
    """A variant's final value of a metric; if it is undefined with one seed, it has no mean."""
    if any(name.removeprefix("personalised_") in trial.facts.summary.undefined for trial in line.variant.trials):
        return formatting.UNDEFINED
    return of_metric(name, line.final.get(name), of=len(line.variant.seeds))


def of_size(stat: Stat | None, *, of: int | None = None) -> str:
    """Format a size in bytes, with both numbers in the unit of the mean.

    Example:
        >>> of_size(Stat.of([1 << 20, 2 << 20]))
        '1.5 ± 0.7 MiB'
    """
    if stat is None or stat.mean < 1:
        return over_seeds(stat, formatting.size, of=of)
    power = min(int(math.log(stat.mean, 1024)), len(UNITS) - 1)
    return over_seeds(stat, lambda value: f"{(value or 0) / 1024**power:.{min(power, 1)}f} {UNITS[power]}", of=of)


def of_energy(stat: Stat | None, *, of: int | None = None) -> str:
    """Format an energy in joules.

    Example:
        >>> of_energy(Stat.of([3000.0, 7000.0]))
        '1.4 ± 0.8 Wh'
    """
    if stat is None or stat.mean < J_PER_WH:
        return over_seeds(stat, formatting.energy, of=of)
    return over_seeds(stat, lambda value: f"{(value or 0) / J_PER_WH:.1f} Wh", of=of)


def number(value: float | None) -> str:
    """Format a count, or a mean of counts."""
    return formatting.NOTHING if value is None else f"{value:.0f}" if value == round(value) else f"{value:.1f}"


def target(comparison: Comparison, value: float) -> str:
    """Describe a target value of the compared metric."""
    text = f"{comparison.label(str(comparison.metric))} {formatting.metric(str(comparison.metric), value)}"
    if value != comparison.target or comparison.is_given:
        return text
    return f"{text}, the best that all runs reached" if len(comparison.trials) > 1 else f"{text}, its best"


def costs(reached: Reached | None, *, of: int) -> tuple[str, str, str, str]:
    """Format the rounds, traffic, simulated time and energy to reach a target, or "not reached"."""
    if reached is None or reached.count == 0:
        return ("not reached" if reached else formatting.NOTHING, *(formatting.NOTHING,) * 3)
    return (
        over_seeds(reached.rounds, number, of=of),
        of_size(reached.size_bytes),
        over_seeds(reached.at_s, formatting.seconds),
        of_energy(reached.energy_j),
    )


def sites_evaluated(line: VariantSummary) -> str:
    """Format the number of sites that were evaluated, as a range if it differs between seeds."""
    counts = sorted({fair.num_sites for fair in line.fairness.values()})
    if not counts:
        return formatting.NOTHING
    return (
        formatting.count(counts[0])
        if len(counts) == 1
        else f"{formatting.count(counts[0])}–{formatting.count(counts[-1])}"
    )


def _fixed(digits: int, value: float | None) -> str:
    return formatting.NOTHING if value is None else f"{value:.{digits}f}"
