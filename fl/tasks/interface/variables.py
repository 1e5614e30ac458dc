"""A site's view of the strategy variables of one training round; see ``fl.updates.variables``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import F32, Arrays, Layout
from fl.errors import TaskError
from fl.updates.variables import PREFIX, Variable, layout_of


class StrategyVariables:
    """The variables that the strategy sent with the model, and the site's replies to them.

    ``variables[name]`` is a copy of the value: a float32 array, or a dict with one array per shared tensor if the
    variable has the model's shape. The site must ``reply`` to each variable that is not read-only.

    Args:
        declared: The strategy's variables.
        arrays: The global model, followed by their values.
        is_masked: Whether secure aggregation clips the replies, and counts the clipped elements.

    Attributes:
        model: The global model alone.

    Raises:
        TaskError: If the arrays do not match the declared variables.
    """

    def __init__(self, declared: Sequence[Variable], arrays: Arrays, *, is_masked: bool = False) -> None:
        self.model = {name: arrays[name] for name in arrays if not name.startswith(PREFIX)}
        self._arrays, self._layout, self._is_masked = arrays, Layout.of(self.model), is_masked
        self._declared = {variable.name: variable for variable in declared}
        self._replies: dict[str, dict[str, F32]] = {}
        expected = Layout(self._layout.entries + layout_of(declared, self._layout).entries)
        if difference := expected.difference(Layout.of(arrays)):
            raise TaskError(f"the strategy's variables do not match the request: {difference}", public=True)

    def __contains__(self, name: str) -> bool:
        return name in self._declared

    def __getitem__(self, name: str) -> Any:
        return self._value(name, {entry: np.array(self._arrays[entry]) for entry in self._shapes(name)})

    def reply(self, name: str, value: Any) -> Any:
        """Set the site's reply to a variable. It leaves the site with the update, and with the same protection.

        Args:
            name: The variable.
            value: A number, array or tensor of the variable's shape. For the model's shape, a mapping from tensor
                names to arrays, in which a missing tensor counts as zero.

        Returns:
            The value after clipping, which is what enters the mean.

        Raises:
            TaskError: If the variable is unknown or read-only, or the value has another shape.
        """
        shapes, variable = self._shapes(name), self._declared[name]
        if variable.read_only:
            raise TaskError(f"the strategy variable {name} is read-only", hint="remove the reply", public=True)
        is_mapping = variable.shape == "model" and isinstance(value, Mapping)
        given = {f"{PREFIX}{name}/{key}": part for key, part in value.items()} if is_mapping else {PREFIX + name: value}
        reply = {entry: np.zeros(shape, np.float32) for entry, shape in shapes.items() if entry not in given}
        reply |= {entry: _as_array(part) for entry, part in given.items()}
        if any(array.shape != shapes.get(entry) for entry, array in reply.items()):
            wanted = "arrays by the names of shared tensors" if variable.shape == "model" else f"shape {variable.shape}"
            raise TaskError(f"the reply to the strategy variable {name} must have {wanted}", public=True)
        clipped = {entry: _clip(reply[entry], variable.clip) for entry in shapes}
        self._replies[name] = reply if self._is_masked else {entry: array.copy() for entry, array in clipped.items()}
        return self._value(name, clipped)

    def replies(self) -> dict[str, F32]:
        """Return the arrays to append to the update; zeros for read-only variables.

        Raises:
            TaskError: If a reply is missing.
        """
        arrays: dict[str, F32] = {}
        for name, variable in self._declared.items():
            if not (variable.read_only or name in self._replies):
                raise TaskError(
                    f"the task did not reply to the strategy variable {name}",
                    hint="call variables.reply in a hook's after_training, or declare the variable read_only",
                    public=True,
                )
            for entry, shape in self._shapes(name).items():
                arrays[entry] = np.zeros(shape, np.float32) if variable.read_only else self._replies[name][entry]
        return arrays

    def _shapes(self, name: str) -> dict[str, tuple[int, ...]]:
        if name not in self._declared:
            problem = f"the task uses a variable that the strategy does not send; it sends {', '.join(self._declared)}"
            raise TaskError(f"{name!r:.80}: {problem}", public=problem)
        return dict(self._declared[name].layout(self._layout).entries)

    def _value(self, name: str, arrays: Arrays) -> F32 | dict[str, F32]:
        if self._declared[name].shape != "model":
            return arrays[PREFIX + name]
        return {entry.removeprefix(f"{PREFIX}{name}/"): array for entry, array in arrays.items()}


def _as_array(value: Any) -> F32:
    return np.array(value.detach().float().cpu().numpy() if hasattr(value, "detach") else value, np.float32)


def _clip(array: F32, limit: float | None) -> F32:
    """Clip the finite elements. The others are unchanged, so that the update of a diverged site is still rejected."""
    return array if limit is None else np.where(np.isfinite(array), np.clip(array, -limit, limit), array)
