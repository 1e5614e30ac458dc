"""Model features that the vectorised engine cannot reproduce, found by inspecting the model.

The engine computes with its own copies of the parameters and does not call most modules, so it would drop anything that
is attached to a module or a tensor.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.modules import module as torch_modules
from torch.nn.utils import parametrize

from fl.errors import TaskError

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
        if type(parameter) is not nn.Parameter or parameter.dtype != torch.float32:
            return f"the parameter {name} is not a plain float32 tensor"
    if len(parameters) > len(list(model.parameters())):
        return "layers share parameters"
    return None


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
