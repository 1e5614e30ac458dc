"""The default of ``Task.loss``: a model's own loss if it computes one, otherwise cross entropy.

Models are recognised by the names of their classes, so that neither Lightning nor transformers is imported.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

from fl.errors import TaskError
from fl.tasks.data.loading import structure

LIGHTNING = ("lightning.pytorch.core.", "pytorch_lightning.core.")
LOSS_HINT = "give the task a loss method, or pass loss= to from_datasets"


def derives_from(model: Any, modules: tuple[str, ...]) -> bool:
    return any(kind.__module__.startswith(modules) for kind in type(structure.uncompiled(model)).__mro__)


def is_hugging_face(model: Any) -> bool:
    """Whether the class of a model or an output comes from transformers or peft."""
    return derives_from(model, ("transformers.", "peft."))


def defines(model: Any, method: str) -> bool:
    """Whether a model is a ``LightningModule`` that overrides a method."""
    found = derives_from(model, LIGHTNING) and getattr(model, method, None)
    return bool(found) and not getattr(found, "__module__", "").startswith(LIGHTNING)


@contextlib.contextmanager
def replaced(model: Any, **attributes: Any) -> Iterator[None]:
    """Temporarily set attributes of a ``LightningModule`` and of those inside it."""
    states = [vars(module) for module in model.modules() if derives_from(module, LIGHTNING)]
    originals = [{name: state[name] for name in attributes if name in state} for state in states]
    for state in states:
        state.update(attributes)
    try:
        yield
    finally:
        for state, before in zip(states, originals, strict=True):
            for name in attributes:
                del state[name]
            state.update(before)


def call_step(step: Any, batch: Any, index: int) -> Any:
    """Call a ``training_step`` or ``validation_step``, whose ``batch_idx`` is optional."""
    declared = inspect.signature(step).parameters.values()
    takes_index = sum((it.kind != it.VAR_KEYWORD) + (it.kind == it.VAR_POSITIONAL) for it in declared) > 1
    return step(batch, index) if takes_index else step(batch)


def step_loss(model: Any, batch: Any, index: int = 0) -> Any:
    """Return the loss of ``training_step`` without logging."""
    with replaced(model, log=lambda *_, **__: None):
        return loss_in(call_step(model.training_step, batch, index))


def loss_in(outputs: Any) -> Any:
    """Return a scalar that is the output, its first element or its ``loss``; otherwise ``None``."""
    if isinstance(outputs, Mapping):
        return outputs.get("loss")
    first = outputs[0] if isinstance(outputs, tuple) and outputs else outputs
    return first if getattr(first, "ndim", None) == 0 else None


def logits_in(outputs: Any) -> Any:
    """Return the logits of a Hugging Face output that has one row of them per example; other outputs unchanged."""
    logits = outputs.get("logits") if isinstance(outputs, Mapping) else None
    if isinstance(outputs, tuple) and len(outputs) > 1 and loss_in(outputs) is not None:
        logits = outputs[1]
    return logits if getattr(logits, "ndim", None) == 2 else outputs


def default_loss(model: Any, inputs: Any, targets: Any) -> Any:
    """Return the loss that the model returns, or else the cross entropy of its outputs.

    Raises:
        TaskError: If the outputs and targets are not those of a classifier.
    """
    import torch

    if type(model).__module__.startswith("torchvision.models.detection."):
        hint = "give the task fit and evaluate, as in docs/how-to/train-a-detector.md"
        raise TaskError("the default loss cannot train or evaluate a torchvision detector", hint=hint, public=True)
    outputs = _call_with_labels(model, inputs, targets)
    if (loss := loss_in(outputs)) is not None and not torch.is_tensor(outputs):
        return loss
    scores = logits_in(outputs)
    if not torch.is_tensor(scores):
        problem = "the model returns neither class scores nor a loss"
    elif torch.is_tensor(targets) and targets.is_floating_point() and scores.shape[1:2] in ((), (1,)):
        problem = "the model has a single output"
    else:
        return torch.nn.functional.cross_entropy(scores, targets)
    raise TaskError(f"the default loss is cross entropy, but {problem}", hint=LOSS_HINT, public=True)


def _call_with_labels(model: Any, inputs: Any, targets: Any) -> Any:
    """Call a model, with ``labels`` if it follows the convention of Hugging Face."""
    if structure.has_targets(targets) and (isinstance(inputs, structure.DictBatch) or is_hugging_face(model)):
        forward = (model.get_base_model() if derives_from(model, ("peft.",)) else structure.uncompiled(model)).forward
        names = inspect.signature(forward).parameters if inspect.ismethod(forward) else ()
        if "labels" in names and isinstance(inputs, Mapping):
            return model(**{key: value for key, value in inputs.items() if key in names} | {"labels": targets})
        if "labels" in names:
            return model(*inputs if isinstance(inputs, tuple | list) else [inputs], labels=targets)
    return structure.call_model(model, inputs)
