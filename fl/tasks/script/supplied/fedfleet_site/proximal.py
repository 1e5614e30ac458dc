"""FedProx for a script: adds the gradient of ``mu / 2 * |w - global w|**2`` to each step of torch's optimisers.

The result is that of ``fl.tasks.interface.hooks.ProximalTerm``, or of the term in the script's loss. So a gradient
gets the term once for each step, however many batches it has accumulated, and before torch clips it. A gradient
scaler's factor is undone by then, or is applied to the term too.
"""

from __future__ import annotations

import functools
import sys
from typing import Any, Callable, Iterable

from . import api, optimisers

_GROUPING = "_group_tensors_by_device_and_dtype"
"""Torch's clipping functions pass the gradients to this one first. They cannot be wrapped themselves, because a
script may have imported them by name."""


class _Term:
    """The term of the present round. Tensors are keyed by ``id``."""

    def __init__(self) -> None:
        self._is_installed = False
        self._clear()

    def _clear(self) -> None:
        self._mu = 0.0
        self._shared: dict[int, Any] = {}
        self._anchors: dict[int, Any] = {}
        self._held: set[int] = set()
        """The tensors of the optimisers that have taken a step."""
        self._used: set[int] = set()
        """The tensors that have had a gradient."""
        self._corrected: dict[int, Any] = {}
        """The gradients that have the term of the next step."""
        self._scaled: set[int] = set()
        """The tensors whose gradients may still have a scaler's factor."""

    def begin(self, weights: api.Weights) -> None:
        """Start a round from the global model, if its settings have a term."""
        self._clear()
        mu = api.run.settings["proximal_mu"]
        if not mu:
            return
        self._shared = {id(array): array for array in weights.arrays().values() if api.is_tensor(array)}
        hooks = sys.modules.get("torch.optim.optimizer")
        if not (self._shared and hasattr(hooks, "register_optimizer_step_pre_hook")):
            raise api.UsageError("proximal")
        if not self._is_installed:
            self._install(hooks)
        self._mu = mu
        self._anchors = {key: it.detach().clone() for key, it in self._shared.items() if it.requires_grad}

    def end(self) -> None:
        """Refuse a round that has trained a shared tensor without the term, and free the copy of the model."""
        unheld = self._anchors.keys() - self._held
        has_changed = any(_differ(self._shared[key], self._anchors[key]) for key in unheld)
        is_missing = bool(self._mu) and (has_changed or not self._anchors)
        self._clear()
        if is_missing:
            raise api.UsageError("proximal")

    def _install(self, hooks: Any) -> None:
        self._is_installed = True
        torch = sys.modules["torch"]
        hooks.register_optimizer_step_pre_hook(self._before_step)
        hooks.register_optimizer_step_post_hook(self._after_step)
        _precede(sys.modules["torch.nn.utils.clip_grad"], _GROUPING, self._before_clipping)
        scaler = getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler
        _precede(scaler, "scale", self._before_scaling)
        _precede(scaler, "unscale_", self._before_unscaling)

    def _before_scaling(self, scaler: Any, *_: object, **__: object) -> None:
        if scaler.is_enabled():
            self._scaled = set(self._shared)
            self._corrected.clear()  # the scaler may have skipped their step

    def _before_unscaling(self, _scaler: Any, optimizer: Any) -> None:
        self._scaled.difference_update(map(id, optimisers.tensors_of(optimizer)))

    def _before_clipping(self, lists: Iterable[Iterable[Any]], *_: object, **__: object) -> None:
        clipped = {id(gradient) for gradients in lists for gradient in gradients}
        unscaled = (self._shared[key] for key in self._anchors.keys() - self._scaled)
        self._add([tensor for tensor in unscaled if tensor.grad is not None and id(tensor.grad) in clipped])

    def _before_step(self, optimiser: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        tensors = [tensor for tensor in optimisers.tensors_of(optimiser) if id(tensor) in self._shared]
        if not tensors:
            return None
        self._held.update(map(id, tensors))
        is_positional = len(arguments) > 1
        closure = arguments[1] if is_positional else options.get("closure")
        if not callable(closure):
            self._add(tensors, getattr(optimiser, "grad_scale", None))  # a fused optimiser unscales in its step
            return None
        if getattr(closure, "has_proximal_term", False):  # from an optimiser that wraps this one
            return None
        closure = self._with_term(closure, optimiser, tensors)
        if is_positional:
            return (arguments[0], closure, *arguments[2:]), options
        return arguments, {**options, "closure": closure}

    def _after_step(self, optimiser: Any, *_: object) -> None:
        self._forget(optimisers.tensors_of(optimiser))

    def _with_term(self, closure: Callable[[], Any], optimiser: Any, tensors: list[Any]) -> Callable[[], Any]:
        """Wrap a closure, which computes the gradients. A line search calls it many times, and compares the losses."""
        may_search = type(optimiser).__name__ == "LBFGS" or not optimisers.is_stock(optimiser)
        is_repeated = False

        def with_term() -> Any:
            nonlocal is_repeated
            if is_repeated:
                self._forget(tensors)
            is_repeated = True
            loss = closure()
            self._add(tensors)
            return loss + self._value(tensors) if may_search and loss is not None else loss

        vars(with_term)["has_proximal_term"] = True
        return with_term

    def _forget(self, tensors: Iterable[Any]) -> None:
        for tensor in tensors:
            self._corrected.pop(id(tensor), None)

    def _add(self, tensors: Iterable[Any], scale: Any = None) -> None:
        for tensor in tensors:
            key = id(tensor)
            gradient = tensor.grad
            if gradient is None and not (key in self._used and tensor.requires_grad):  # it has not moved, or is frozen
                continue
            if gradient is not None and self._corrected.get(key) is gradient:
                continue
            if key not in self._anchors:  # it was frozen until now
                self._anchors[key] = tensor.detach().clone()
            distance = tensor.detach() - self._anchors[key].to(tensor)
            if scale is not None:
                distance *= scale.to(tensor.device)
            if gradient is None:
                tensor.grad = self._mu * distance
            elif gradient.is_sparse:
                tensor.grad = gradient + (self._mu * distance).to_sparse(gradient.sparse_dim())
            else:
                gradient.detach().add_(distance, alpha=self._mu)
            self._used.add(key)
            self._corrected[key] = tensor.grad

    def _value(self, tensors: Iterable[Any]) -> float:
        distances = (it.detach() - self._anchors[id(it)].to(it) for it in tensors if id(it) in self._anchors)
        return self._mu / 2 * sum(float(distance.square().sum()) for distance in distances)


def _differ(tensor: Any, anchor: Any) -> bool:
    return not optimisers.local_part(tensor).equal(optimisers.local_part(anchor.to(tensor)))


def _precede(owner: Any, name: str, before: Callable[..., None]) -> None:
    """Have a function of torch call ``before`` with its arguments first."""
    function = getattr(owner, name, None)
    if function is None:
        return

    @functools.wraps(function)
    def preceded(*arguments: Any, **options: Any) -> Any:
        before(*arguments, **options)
        return function(*arguments, **options)

    setattr(owner, name, preceded)


term = _Term()
"""There is one, because torch's hooks are global."""
