"""Strategy variables: named vectors and scalars that a strategy exchanges with the sites in each training round.

They are appended to the model as further arrays, and a site appends its replies to its update in the same layout.
Transport, 16-bit encoding and masking therefore treat them like parameters. The model's checkpoint never contains them.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterable
from typing import Annotated, Literal

from fl.arrays import Layout
from fl.config.bounds import Range, check_bounds
from fl.errors import ConfigError

PREFIX = "__strategy__/"
"""The prefix of the variables' array names."""

MAX_VARIABLES = 64

Weighting = Literal["examples", "uniform"]


@dataclasses.dataclass(frozen=True, slots=True)
class Variable:
    """A float32 array that the server keeps between rounds and sends to the sites with the model.

    Unless it is read-only, each site replies with an array of the same shape, and the strategy receives their mean.
    """

    name: str
    """Up to 64 letters, digits and underscores."""

    _: dataclasses.KW_ONLY

    shape: tuple[int, ...] | Literal["model"] = ()
    """The shape: ``()`` for a scalar, or ``"model"`` for one array per shared tensor of the model."""

    initial: Annotated[float, Range(at_least=-1e30, at_most=1e30)] = 0.0
    """The value of every element in round 1."""

    read_only: bool = False
    """Whether sites only read it."""

    weighting: Weighting = "examples"
    """The weight of a site's reply in the mean: its number of examples, or the same for all sites."""

    clip: Annotated[float | None, Range(above=0, at_most=1e30)] = None
    """Maximum absolute value of an element of a site's reply. Unset: a written ``secagg.clip``, or no limit."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"\w{1,64}", self.name, re.ASCII):
            raise ConfigError(
                f"invalid strategy variable name {self.name!r:.80}", hint="use up to 64 letters, digits and underscores"
            )
        key = f"strategy variable {self.name}"
        is_tuple = isinstance(self.shape, tuple) and all(isinstance(size, int) and size > 0 for size in self.shape)
        if not is_tuple and self.shape != "model":
            raise ConfigError(f"{key} has shape {self.shape!r:.80}", hint='use a tuple of positive sizes, or "model"')
        if self.weighting not in ("examples", "uniform"):
            raise ConfigError(f"{key} has weighting {self.weighting!r:.80}", hint='use "examples" or "uniform"')
        check_bounds(self, f"{key}: ")

    def layout(self, model: Layout) -> Layout:
        """Return the variable's arrays as they are sent with a model of this layout."""
        if self.shape != "model":
            return Layout(((PREFIX + self.name, self.shape),))
        tensors = ((name, shape) for name, shape in model.entries if math.prod(shape))  # without the empty markers
        return Layout(tuple((f"{PREFIX}{self.name}/{name}", shape) for name, shape in tensors))


def layout_of(variables: Iterable[Variable], model: Layout) -> Layout:
    """Return the arrays of all variables, in order."""
    return Layout(tuple(entry for variable in variables for entry in variable.layout(model).entries))
