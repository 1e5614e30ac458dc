"""Fallback ``Program`` of the vectorised engine: batches any model and loss with ``torch.func``, more slowly."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from fl.arrays import Arrays, Layout
from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.trainer import parameters as values
from fl.tasks.trainer.output_capture import Outputs
from fl.tasks.user_code.snapshots.walk import Snapshot
from fl.tasks.weights.frozen import FrozenBase, base_of
from simulations.engine.vectorised.batch import Batch
from simulations.engine.vectorised.network import Network
from simulations.engine.vectorised.parameters import Parameters
from simulations.engine.vectorised.support import new_model


class Functional:
    """A ``Program`` that computes per-copy gradients with ``vmap``.

    Args:
        task: Its model and loss may be anything that ``torch.func`` can transform.
        device: The training device.
        precision: ``bfloat16`` for automatic mixed precision.
    """

    is_channels_last = False
    draws = False
    can_compile = True
    break_even_s = 180.0
    fits_any_width = False
    network: Network | None = None
    descends: frozenset[str] = frozenset()

    def __init__(self, task: Task, device: torch.device, precision: str) -> None:
        model = new_model(task)
        self._task = task
        self._device = device
        self._base: FrozenBase | None = None
        self._whole = _Loss(task, model).to(device).train()
        trained = [(name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad]
        self.layout = Layout(tuple((name, tuple(parameter.shape)) for name, parameter in trained))
        self._device_type, self._is_bfloat16 = device.type, precision == "bfloat16"
        self._step: Callable[..., Any] = vmap(grad_and_value(self._loss, has_aux=True), (0, 0, 0, None))
        self.name = "torch.func"

    def compile(self) -> None:
        """See ``Program``."""
        if not self.name.endswith("compiled"):
            mode = "reduce-overhead" if self._device_type == "cuda" else None  # CUDA graphs
            self._step = torch.compile(self._step, dynamic=False, mode=mode)
            self.name += ", compiled"

    def load(self, arrays: Arrays) -> None:
        """See ``Program``. Frozen parameters and buffers are loaded into the shared model."""
        if (base := base_of(arrays)) != self._base:
            model = values.load_model(self._task, arrays)  # its unsent tensors come from the base's seed too
            self._whole = _Loss(self._task, model).to(self._device).train()
            self._base = base
        values.set(self._whole.model, arrays)

    def snapshot(self) -> Snapshot:
        """The model's attributes and buffers. All copies share them, so a training step must not change them."""
        return Snapshot(self._whole.model, "model", copies_bytes=0)

    def gradients(self, parameters: Parameters, batch: Batch) -> tuple[Tensor, Tensor]:
        """See ``Program``. Copies with different batch sizes are computed in separate calls."""
        number = len(batch.inputs)
        values = {name: parameters.value(name, number) for name, _ in self.layout.entries}
        buffers = [(parameters.gradient(name, number), name) for name, _ in self.layout.entries]
        weights = batch.class_weights
        if min(batch.counts) == max(batch.counts):
            gradients, (losses_K, outputs) = self._step(values, batch.inputs, batch.targets, weights)
            for buffer, name in buffers:
                buffer.copy_(gradients[name])
            return outputs.float(), losses_K.float()
        losses_K, all_outputs = torch.empty(number, device=batch.inputs.device), None
        for count in sorted(set(batch.counts)):
            lanes = torch.tensor([k for k in range(number) if batch.counts[k] == count], device=batch.inputs.device)
            subset_values = {name: value[lanes] for name, value in values.items()}
            inputs, targets = batch.inputs[lanes, :count], batch.targets[lanes, :count]
            gradients, (losses, outputs) = self._step(subset_values, inputs, targets, weights)
            for buffer, name in buffers:
                buffer[lanes] = gradients[name]
            losses_K[lanes] = losses.float()
            if all_outputs is None:
                all_outputs = torch.zeros((*batch.targets.shape[:2], *outputs.shape[2:]), device=losses_K.device)
            all_outputs[lanes, :count] = outputs.float()
        assert all_outputs is not None
        return all_outputs, losses_K

    def _loss(
        self, values: dict[str, Tensor], inputs: Tensor, targets: Tensor, class_weights: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        prefixed = {f"model.{name}": value for name, value in values.items()}
        with torch.autocast(self._device_type, torch.bfloat16, enabled=self._is_bfloat16):
            loss = functional_call(self._whole, prefixed, (inputs, targets, class_weights))
        outputs = self._whole.calls.value
        self._whole.calls.reset(None)  # traced code must leave none of its tensors behind
        if not isinstance(outputs, Tensor):
            raise TaskError("the loss does not call the model as a whole, or the model returns more than one tensor")
        return loss, outputs.detach()


class _Loss(nn.Module):
    """Wraps a task's loss as a module, and captures the model's output."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.calls = Outputs()
        self._task = task
        model.register_forward_hook(self.calls, with_kwargs=True)

    def forward(self, inputs: Tensor, targets: Tensor, class_weights: Tensor | None) -> Tensor:
        self.calls.reset(inputs)
        if class_weights is None:
            return self._task.loss(self.model, inputs, targets)
        return self._task.weighted_loss(self.model, inputs, targets, class_weights)
