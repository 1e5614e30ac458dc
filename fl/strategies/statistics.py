"""Running statistics of batch normalisation, which are averaged over the sites and bypass the server optimiser.

They are sent with the parameters, but are not trained by gradient descent. FedAdam moves each element by about its
learning rate regardless of the update, so within a few rounds it would make a variance negative, and the model would
then output only NaN. ``blockwise`` uses this module to exempt them from ``Strategy.step``. Integer buffers are
exempt too, and are rounded.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Collection, Iterator, Sequence

import numpy as np

from fl.arrays import F32, Layout

MEAN, VARIANCE = "running_mean", "running_var"
"""The buffer names that torch's normalisation layers use."""


@dataclasses.dataclass(frozen=True, slots=True)
class RunningStatistic:
    """The position of a running statistic in the flat parameter vector."""

    where: slice
    is_variance: bool
    is_integer: bool = False


def find_running_statistics(layout: Layout, integers: Collection[str] = ()) -> tuple[RunningStatistic, ...]:
    """Find the running statistics in a model's layout, and the named integer buffers, in order.

    Examples:
        >>> layout = Layout((("0.weight", (2, 2)), ("1.running_mean", (2,)), ("1.running_var", (2,))))
        >>> [(it.where.start, it.where.stop, it.is_variance) for it in find_running_statistics(layout)]
        [(4, 6, False), (6, 8, True)]
    """
    ends = list(itertools.accumulate((math.prod(shape) for _, shape in layout.entries), initial=0))
    named = zip(layout.entries, itertools.pairwise(ends), strict=True)
    return tuple(
        RunningStatistic(slice(*place), last == VARIANCE, name in integers)
        for (name, _), place in named
        if (last := name.rpartition(".")[2]) in (MEAN, VARIANCE) or name in integers
    )


def next_running_statistics(
    found: Sequence[RunningStatistic], tile: slice, model_T: F32, update_T: F32
) -> Iterator[tuple[slice, F32]]:
    """Yield the position within a tile and the next value (old value plus update) of each running statistic.

    Args:
        found: The model's running statistics.
        tile: The elements that the tile covers.
        model_T: The tile of the current global model.
        update_T: The tile of the aggregated update.
    """
    for statistic in found:
        start, stop = max(statistic.where.start, tile.start), min(statistic.where.stop, tile.stop)
        if start < stop:
            inside = slice(start - tile.start, stop - tile.start)
            values = model_T[inside] + update_T[inside]
            if statistic.is_integer:
                values = np.rint(values)
            # Quantisation and privacy noise must not make a near-zero variance negative.
            yield inside, np.maximum(values, np.float32(0)) if statistic.is_variance else values
