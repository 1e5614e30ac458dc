"""Watches a script's optimisers: which exist, what they will store, and whether one has its own copy of the weights."""

from __future__ import annotations

import contextlib
import copy
import gc
import math
import sys
import weakref
from typing import Any, Iterable, NamedTuple

from . import api, parts

_TRIAL_STEPS = 12
"""Enough for an optimiser that returns to its copy only now and then, as Lookahead does."""
_RETAINED = 0.75
"""The part of a change of the weights that must survive the trial's steps."""


class Found(NamedTuple):
    """Objects of torch that exist in this process."""

    steppers: list[Any]
    """The optimisers, schedulers and gradient scalers, in an order that is the same in each process."""
    loaders: list[Any]


def search(weights: Any) -> Found:
    """Search the process, which is slow."""
    if not sys.modules.get("torch"):
        return Found([], [])
    gc.collect()
    torch = sys.modules["torch"]
    kinds = (torch.optim.Optimizer, torch.nn.Module, torch.utils.data.DataLoader)
    by_class: dict[type, bool] = {}
    values = []
    for value in gc.get_objects():
        cls = type(value)
        if cls not in by_class:
            by_class[cls] = issubclass(cls, kinds) or parts.is_scheduler(value) or cls.__name__ == "GradScaler"
        if by_class[cls]:
            values.append(value)
    if any(parts.is_module(value) and "deepspeed" in api.packages_of(value) for value in values):
        raise api.UsageError("sharded")
    loaders = [value for value in values if isinstance(value, torch.utils.data.DataLoader)]
    names = {id(array): name for name, array in weights.arrays().items()}
    steppers = [value for value in values if not (parts.is_module(value) or parts.is_infrastructure(value))]
    return Found(sorted(steppers, key=lambda stepper: _description(stepper, names)), loaders)


def _description(stepper: Any, names: dict[int, str]) -> str:
    optimiser = stepper if parts.is_optimiser(stepper) else getattr(stepper, "optimizer", None)
    tensors = [names.get(id(tensor), tuple(tensor.shape)) for tensor in tensors_of(optimiser)]
    settings = [(name, value) for name, value in vars(stepper).items() if parts.is_scalar(value)]
    return repr([not parts.is_optimiser(stepper), type(stepper).__qualname__, tensors, settings])


def tensors_of(optimiser: Any) -> list[Any]:
    """Return the tensors that an optimiser of torch changes."""
    return [tensor for group in getattr(optimiser, "param_groups", ()) for tensor in group["params"]]


def progress_of(stepper: Any) -> object:
    """Return a value that each step changes, unless an optimiser remembers nothing of it."""
    states = [state for state in getattr(stepper, "state", {}).values() if isinstance(state, dict)]
    values = [value for state in states for value in state.values()]
    versions = [value._version for value in values if api.is_tensor(value)]
    counts = [value for value in values if isinstance(value, int)]
    return getattr(stepper, "last_epoch", None), versions, counts


def state_bytes(optimisers: Iterable[Any]) -> int:
    """Estimate what some optimisers of torch or Keras will store, at all ranks together."""
    total: int = 0
    sizes: dict[int, float] = {}
    for optimiser in optimisers:
        if api.is_keras(optimiser):
            total += sum(4 * math.prod(variable.shape) for variable in optimiser.variables)
        elif parts.is_optimiser(optimiser):
            tensors = [tensor for tensor in tensors_of(optimiser) if tensor.requires_grad]
            size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
            sizes[id(optimiser.param_groups)] = size_bytes * _copies(optimiser)  # a wrapper has the same groups
    return total + round(sum(sizes.values()))


def _copies(optimiser: Any) -> float:
    """Return the size of an optimiser's state relative to its tensors, from a step of a small twin; else Adam's."""
    torch = sys.modules["torch"]
    tensor = torch.nn.Parameter(torch.ones(64, 64, device="cpu"))
    tensor.grad = torch.ones_like(tensor)
    if not is_stock(optimiser):
        return 2
    twin = copy.copy(optimiser)
    twin.state = type(optimiser.state)(dict)
    twin.param_groups = [{**optimiser.param_groups[0], "params": [tensor], "fused": None, "capturable": False}]
    try:
        twin.step()
    except (TypeError, ValueError, RuntimeError):  # it needs a closure, or sparse gradients
        return 2
    stored = sum(value.numel() for value in twin.state[tensor].values() if api.is_tensor(value))
    return float(round(stored / tensor.numel(), 2))


def is_stock(optimiser: Any) -> bool:
    """Whether an optimiser is one of torch's own."""
    return bool(type(optimiser).__module__.startswith("torch.optim."))


def needs_trial(candidate: Any) -> bool:
    """Whether an object takes steps in a way that is not known to leave written weights alone."""
    if parts.is_module(candidate) or isinstance(candidate, type) or not hasattr(type(candidate), "step"):
        return False
    if is_stock(candidate) or "accelerate" in api.packages_of(candidate):  # which wraps another one
        return False
    if hasattr(type(candidate), "unscale_"):  # a gradient scaler, whose step is that of an optimiser
        return False
    is_optimiser = hasattr(type(candidate), "zero_grad") or hasattr(type(candidate), "state_dict")
    return parts.is_optimiser(candidate) or (is_optimiser and not hasattr(candidate, "optimizer"))


def try_for_copy(optimiser: Any, weights: Any) -> None:
    """Refuse an optimiser whose steps without any gradient undo a change of the weights. This spoils both."""
    torch = sys.modules.get("torch")
    tensors = [tensor for tensor in weights.arrays().values() if api.is_tensor(tensor) and tensor.requires_grad]
    tensors = [tensor for tensor in {id(tensor): tensor for tensor in tensors}.values() if tensor.numel()]
    if not (torch and tensors):
        return

    def step() -> None:
        for tensor in tensors:
            tensor.grad = torch.zeros_like(tensor)
        optimiser.step()

    def sums() -> list[float]:
        return [float(local_part(tensor).sum(dtype=torch.float64)) for tensor in tensors]

    try:
        for group in getattr(optimiser, "param_groups", ()):
            group.update({name: 0.0 for name in ("lr", "weight_decay") if group.get(name)})
        if hasattr(optimiser, "train"):
            optimiser.train()
        step()
        before = sums()
        for local in (local_part(tensor) for tensor in tensors if local_part(tensor).numel()):
            local.add_(0.1 * float(local.abs().max()) or 0.01)  # small, because an optimiser may clamp the weights
        written = sums()
        for _ in range(_TRIAL_STEPS):
            step()
    except Exception:  # it needs something of the script's own steps, so this trial cannot tell
        return
    if sum(sums()) - sum(before) < _RETAINED * (sum(written) - sum(before)):
        raise api.UsageError("optimiser_copy")


def local_part(tensor: Any) -> Any:
    """Return this rank's shard of a tensor, or all of it."""
    return tensor.detach().to_local() if api.is_sharded(tensor) else tensor.detach()


def try_keras_for_copy(optimiser: Any) -> None:
    """As ``try_for_copy``, with a small twin."""
    keras = sys.modules["keras" if "keras" in api.packages_of(optimiser) else "tf_keras"]
    optimiser = getattr(optimiser, "inner_optimizer", optimiser)
    is_retained = True
    with contextlib.suppress(Exception):
        config = {**optimiser.get_config(), "learning_rate": 1e-9, "gradient_accumulation_steps": None}
        config["ema_overwrite_frequency"] = config.get("ema_overwrite_frequency") and 1
        twin = type(optimiser).from_config(config)
        variable = keras.Variable(keras.ops.ones(2))
        twin.apply_gradients([(keras.ops.zeros(2), variable)])
        variable.assign(2 * keras.ops.ones(2))
        for _ in range(_TRIAL_STEPS):
            twin.apply_gradients([(keras.ops.zeros(2), variable)])
        is_retained = not variable.numpy()[0] < 1 + _RETAINED
    if not is_retained:
        raise api.UsageError("optimiser_copy")


class _LastStep(NamedTuple):
    tensor: Any
    gradient: Any
    version: int
    follows_clearing: bool


class Steps:
    """Watches the steps of all optimisers of torch."""

    def __init__(self, weights: Any) -> None:
        self._weights = weights
        self._last: weakref.WeakKeyDictionary[Any, _LastStep] = weakref.WeakKeyDictionary()
        self._unchecked: dict[int, list[Any]] = {}
        hooks = sys.modules.get("torch.optim.optimizer")
        if hooks and hasattr(hooks, "register_optimizer_step_post_hook"):
            hooks.register_optimizer_step_pre_hook(self._before)
            hooks.register_optimizer_step_post_hook(self._after)

    def begin(self, optimisers: list[Any]) -> None:
        """Find an optimiser that trains stand-ins of the model's tensors, as for hand-written mixed precision."""
        optimisers = [optimiser for optimiser in optimisers if parts.is_optimiser(optimiser)]
        held = {id(tensor) for optimiser in optimisers for tensor in tensors_of(optimiser)}
        trained = {id(it): it for it in self._weights.arrays().values() if api.is_tensor(it) and it.requires_grad}
        unheld = [tensor for key, tensor in trained.items() if key not in held]
        self._unchecked = {
            id(optimiser): unheld
            for optimiser in optimisers
            if unheld
            and not any(id(tensor) in trained for tensor in tensors_of(optimiser))
            and sum(tensor.numel() for tensor in tensors_of(optimiser)) == sum(tensor.numel() for tensor in unheld)
        }

    def _before(self, optimiser: Any, *_: object) -> None:
        """At the first step of a round, stand-ins must have the values of the global model."""
        originals = self._unchecked.pop(id(optimiser), None)
        if originals is None:
            return
        dtype = min(originals, key=lambda tensor: tensor.element_size()).dtype
        own, expected = (
            sum(float(local_part(tensor).to(dtype).double().add(0.5).square().sum()) for tensor in tensors)
            for tensors in (tensors_of(optimiser), originals)
        )
        if abs(own - expected) > 1e-7 * expected:
            raise api.UsageError("optimiser_copy")

    def _after(self, optimiser: Any, *_: object) -> None:
        last = self._last.get(optimiser)
        tensors = (tensor for group in reversed(optimiser.param_groups) for tensor in reversed(group["params"]))
        tensor = next((tensor for tensor in tensors if tensor.grad is not None), None)
        if tensor is not None:
            follows_clearing = last is not None and last.tensor.grad is not last.gradient
            self._last[optimiser] = _LastStep(tensor, tensor.grad, tensor.grad._version, follows_clearing)

    def optimisers(self) -> list[Any]:
        """Return those that have taken a step, and still exist."""
        return list(self._last)

    def spent(self) -> set[int]:
        """Return the tensors, by ``id``, whose gradients a step has used and the script will clear."""
        return {
            id(tensor)
            for optimiser, last in self._last.items()
            if last.follows_clearing and last.tensor.grad is last.gradient and last.gradient._version == last.version
            for tensor in tensors_of(optimiser)
        }
