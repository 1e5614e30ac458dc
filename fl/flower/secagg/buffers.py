"""Finds the buffers in a Flower app's model, of which the server has only the arrays."""

from __future__ import annotations

from collections.abc import Sequence

from flwr.app import ArrayRecord

from fl.aggregation.tensor_ranges import is_statistic, possible_buffers, select_wide
from fl.config import unknown
from fl.flower.secagg.wire import layout_of


def buffers_of(model: ArrayRecord, declared: Sequence[str], *, may_guess: bool) -> tuple[str, ...]:
    """Return the arrays that need the wide encoding: the ``declared`` ones, running statistics and integer counters.

    With ``may_guess``, so does any entry of a ``state_dict`` that is not named like a parameter of torch's layers.

    Raises:
        ConfigError: If the model lacks a declared array.
    """
    for name in declared:
        if name not in model:
            raise unknown("buffer", name, model)
    layout = layout_of(model)
    always = [*declared, *filter(is_statistic, model)]
    others = {name for name, array in model.items() if "int" in array.dtype}
    for (mean, shape), (variance, same), (counter, scalar) in zip(
        *(layout.entries[i:] for i in range(3)), strict=False
    ):
        # In a list of arrays, the running statistics of a batch normalisation layer precede its counter.
        if counter.isdigit() and counter in others and scalar in ((), (1,)) and len(shape) == 1 and shape == same:
            always += [mean, variance]
    if may_guess and len(candidates := possible_buffers(layout)) < len(model):
        others.update(candidates)
    return select_wide(layout, always, others)
