"""Model features that the vectorised engine cannot reproduce, found by inspecting the model.

The engine computes with its own copies of the parameters and does not call most modules, so it would drop anything that
is attached to a module or a tensor.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import nn
from torch.nn.modules import module as torch_modules
from torch.nn.utils import parametrize

from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.trainer.unsent_tensors import MODEL_SEED
from fl.tasks.user_code import seeds

TENSOR_HOOKS = frozenset({"register_hook", "register_post_accumulate_grad_hook", "register_multi_grad_hook"})
"""Names in user code that may add a hook to a tensor at any step."""

PER_SITE_CALLS = TENSOR_HOOKS | {"current_site"}
"""Names in user code that need a separate call for each site."""


class UnsupportedError(TaskError):
    """The task is valid, but has a feature that only the sequential engine reproduces."""


def global_hooks() -> dict[str, dict[int, object]]:
    """The registries of torch's hooks for all modules, by name."""
    return {
        name: hooks
        for name, hooks in vars(torch_modules).items()
        if name.startswith("_global") and _is_hooks(name, hooks)
    }


def unsupported_feature(model: nn.Module) -> str | None:
    """Return the reason why a model cannot be vectorised, or ``None``."""
    if any(global_hooks().values()):
        return "a global module hook is registered"
    for path, module in model.named_modules():
        if why := _of_module(module):
            return f"{path or 'the model'} ({type(module).__name__}) {why}"
    parameters = list(model.named_parameters(remove_duplicate=False))
    for name, parameter in parameters:
        if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
            return f"the parameter {name} has a gradient hook"
        if type(parameter) is not nn.Parameter or parameter.dtype != torch.float32 or parameter.layout != torch.strided:
            return f"the parameter {name} is not a plain float32 tensor"
    addresses = [parameter.data_ptr() for _, parameter in parameters if parameter.numel()]
    if len(addresses) > len(set(addresses)):
        return "layers share parameters"
    return _alias_of_parameter(model)


def new_model(task: Task) -> nn.Module:
    """Build a model for inspection, from the same seed as ``parameters.load_model``."""
    with seeds.seeded(MODEL_SEED):
        return task.model()


def _alias_of_parameter(model: nn.Module) -> str | None:
    """Find a buffer, list or view through which the model would see a parameter's old value instead of its copy."""
    trained = {
        parameter.untyped_storage().data_ptr(): name
        for name, parameter in model.named_parameters()
        if parameter.requires_grad and parameter.numel()
    }
    for path, module in model.named_modules(prefix="model"):
        for name, value in {**vars(module), **module._buffers}.items():
            if name in ("_parameters", "_buffers", "_flat_weights"):  # an RNN renews that list itself
                continue
            for tensor in _tensors_in(value, depth=3):
                if parameter := trained.get(tensor.untyped_storage().data_ptr()):
                    return f"{path}.{name} refers to the parameter {parameter}"
    return None


def _tensors_in(value: object, *, depth: int) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        yield value
    elif depth and isinstance(value, dict | list | tuple | set):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _tensors_in(item, depth=depth - 1)


def is_from_torch(module: nn.Module) -> bool:
    """Whether a module's class has torch's own ``forward``, not one that was assigned to the class later."""
    return str(getattr(type(module).forward, "__globals__", {}).get("__name__")).startswith("torch.nn.")


def _of_module(module: nn.Module) -> str | None:
    if isinstance(module, nn.modules.batchnorm._NormBase) and module.track_running_stats:
        return "keeps running batch statistics"
    if isinstance(module, nn.modules.lazy.LazyModuleMixin):
        return "is lazy"
    if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
        return "has sparse gradients"
    if parametrize.is_parametrized(module):
        return "has a parametrisation"
    if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
        return "renormalises its weight in the forward pass"
    for name, value in vars(module).items():
        if _is_hooks(name, value) and value:
            return "has a hook"
        if callable(value) and callable(getattr(type(module), name, None)):
            return f"has its method {name} replaced"
    return None


def _is_hooks(name: str, value: object) -> bool:
    return name.startswith("_") and name.endswith("_hooks") and isinstance(value, dict)
