"""Fast per-example gradients from one backward pass, for an ``nn.Sequential`` of standard layers with cross entropy.

None of these layers mixes records, so the gradient of the summed loss at a layer's output has one row per record.
Together with the layer's input, that gives each record's weight gradient (Goodfellow 2015). For any other model, the
caller ``fl.tasks.per_example.sums`` uses ``torch.func.vmap``, which gives the same result more slowly.

Shape letters: B records, I inputs and O outputs of a layer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.grad import conv2d_weight

from fl.tasks.base import Task
from fl.tasks.builtin.tabular import Tabular

Gradient = Tensor | tuple[Tensor, Tensor]
"""Per-example gradients of one tensor: shape ``(B, …)``, or the outer-product factors ``(B, O)`` and ``(B, I)``."""

_DIMENSIONS: dict[type[nn.Module], int | None] = {
    nn.Linear: 2,
    **dict.fromkeys((nn.Conv2d, nn.GroupNorm, nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d), 4),
    **dict.fromkeys((nn.Flatten, nn.ReLU, nn.Tanh, nn.GELU, nn.Sigmoid, nn.Dropout), None),
}
"""The required input rank of each layer. With one dimension less, a convolution would treat records as channels."""


def is_supported(model: nn.Module) -> bool:
    """Whether a model is an ``nn.Sequential`` of unmodified supported layers."""
    if type(model) is not nn.Sequential:
        return False
    has_global_hook = nn.modules.module._global_forward_hooks or nn.modules.module._global_forward_pre_hooks
    return not has_global_hook and _is_plain(model) and all(map(_is_known, model))


def is_cross_entropy(loss: Any) -> bool:
    """Whether a loss is a task's method that is known to be plain cross entropy."""
    written = getattr(loss, "__func__", None)
    return written is Task.loss or (written is Tabular.loss and bool(loss.__self__.classes))


def metrics(task: Task, model: Any, inputs: Any, targets: Any) -> dict[str, Tensor]:
    """Return per-example metrics, shape ``(B,)``; none unless layers, shapes, loss and metrics are all supported."""
    is_builtin = getattr(task.record_metrics, "__func__", None) in (Task.record_metrics, Tabular.record_metrics)
    if not (is_builtin and is_cross_entropy(task.loss) and is_supported(model) and isinstance(inputs, Tensor)):
        return {}
    values = inputs
    for layer in model:
        if _DIMENSIONS[type(layer)] not in (None, values.dim()):
            return {}
        values = layer(values)
    if values.dim() != 2 or targets.dim() != 1:
        return {}
    return {"loss": functional.cross_entropy(values, targets, reduction="none"), **task.record_metrics(values, targets)}


def gradients(model: Any, names: Sequence[str], inputs: Any, targets: Any) -> list[Gradient] | None:
    """Return per-example gradients of the named tensors of a supported model; ``None`` if shapes are unsupported."""
    if not (isinstance(inputs, Tensor) and isinstance(targets, Tensor)):
        return None
    wanted = [(model.get_submodule(layer), kind) for layer, _, kind in (name.partition(".") for name in names)]
    layers = dict.fromkeys(layer for layer, _ in wanted)
    layer_inputs, layer_outputs, values = {}, {}, inputs
    with torch.enable_grad():
        for layer in model:
            if _DIMENSIONS[type(layer)] not in (None, values.dim()):
                return None
            before, values = values, layer(values)
            if layer in layers:
                layer_inputs[layer], layer_outputs[layer] = before.detach(), values
        if values.dim() != 2:
            return None
        loss = functional.cross_entropy(values, targets, reduction="sum")
    output_gradients = dict(zip(layer_outputs, torch.autograd.grad(loss, list(layer_outputs.values())), strict=True))
    return [
        _of_weight(layer, layer_inputs[layer], output_gradients[layer])
        if kind == "weight"
        else _by_channel(output_gradients[layer])
        for layer, kind in wanted
    ]


def _of_weight(layer: Any, inputs: Tensor, output_gradients: Tensor) -> Gradient:
    if isinstance(layer, nn.Linear):
        return output_gradients, inputs
    if isinstance(layer, nn.GroupNorm):
        return _by_channel(functional.group_norm(inputs, layer.num_groups, eps=layer.eps).mul_(output_gradients))
    number, (outputs, *rest) = len(inputs), layer.weight.shape
    found: Tensor = conv2d_weight(  # type: ignore[no-untyped-call]  # one channel group per record
        inputs.flatten(0, 1)[None],
        (number * outputs, *rest),
        output_gradients.flatten(0, 1)[None],
        layer.stride,
        layer.padding,
        layer.dilation,
        number * layer.groups,
    )
    return found.reshape(number, -1)


def _by_channel(values: Tensor) -> Tensor:
    return values if values.dim() == 2 else values.sum((2, 3))


def _is_known(layer: nn.Module) -> bool:
    if isinstance(layer, nn.Conv2d) and (layer.padding_mode != "zeros" or isinstance(layer.padding, str)):
        return False
    if isinstance(layer, nn.Flatten) and layer.start_dim < 1:
        return False
    return type(layer) in _DIMENSIONS and _is_plain(layer) and not getattr(layer, "inplace", False)


def _is_plain(module: nn.Module) -> bool:
    """Whether a module has no hooks, replaced ``forward`` or extra parameters."""
    own = {name for name, _ in module.named_parameters(recurse=False)}
    usual = set() if isinstance(module, nn.Sequential) else {"weight", "bias"}
    return own <= usual and not any(
        attribute for key, attribute in vars(module).items() if key == "forward" or key.endswith("_hooks")
    )
