"""Captures a model's outputs while a loss calls it, so that metrics need no second forward pass."""

from __future__ import annotations

from typing import Any

from fl.tasks.data import batches

CALLS = "the loss calls the model several times, but never with the batch's own inputs"
AMBIGUOUS = f"{CALLS}, so the task's metrics get the last call's outputs; for others, write an evaluate method"


class Outputs:
    """A forward hook, with keyword arguments. It keeps the last call that got the most of the batch's own tensors.

    Attributes:
        value: The outputs of that call, or ``None`` if there was no call.
    """

    def __init__(self, inputs: Any = None) -> None:
        self.reset(inputs)

    def __deepcopy__(self, memo: Any) -> Outputs:
        """Give a copy of the model, such as a teacher, a hook of its own."""
        return Outputs()

    def reset(self, inputs: Any) -> None:
        """Start a batch."""
        self.value: Any = None
        self._inputs = inputs
        self._arguments: Any = None
        self._num_calls = 0

    def __call__(self, module: Any, arguments: Any, keywords: Any, outputs: Any) -> None:
        """Record a call."""
        self._num_calls += 1
        if self._num_calls == 1 or self._rank((arguments, keywords)) >= self._rank(self._arguments):
            self._arguments = arguments, keywords
            self.value = outputs

    @property
    def is_ambiguous(self) -> bool:
        """Whether there were several calls, of which none got the batch."""
        return self._num_calls > 1 and not self._count_own(self._arguments)

    def _rank(self, arguments: Any) -> tuple[int, int]:
        """Among equals, prefer the plain call to one with a flag such as ``features=True``."""
        num_flags = sum(leaf is True or isinstance(leaf, str) for leaf in batches.leaves(arguments))
        return self._count_own(arguments), -num_flags

    def _count_own(self, arguments: Any) -> int:
        return len(_identities(arguments) & _identities(self._inputs))


def loss_and_outputs(loss: Any, model: Any, inputs: Any, targets: Any) -> tuple[Any, Any]:
    """Return a batch's loss and the model's outputs, which are ``None`` if the loss calls only submodules."""
    outputs = Outputs(inputs)
    with model.register_forward_hook(outputs, with_kwargs=True):
        return loss(model, inputs, targets), outputs.value


def _identities(batch: Any) -> set[tuple[int, int]]:
    """Identify a batch's parts, such that a reshaped view counts as its tensor, but a slice does not."""
    found = set()
    for leaf in batches.leaves(batch):
        if hasattr(leaf, "is_floating_point"):
            found.add((id(leaf if leaf._base is None else leaf._base), leaf.numel()))
        elif leaf is not None:
            found.add((id(leaf), 0))
    return found
