"""Builds the class behind ``Task.from_datasets`` from plain functions.

Each task gets a class of its own, in its author's module, which overrides only the methods that were given. Everything
that inspects a task therefore treats it like a handwritten subclass.
"""

from __future__ import annotations

import functools
import inspect
import re
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fl.data import data_warnings
from fl.errors import FaultError, TaskError
from fl.tasks.data import batches
from fl.tasks.data.loading import structure
from fl.tasks.export.serving import ServingModule
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer import own_loss
from fl.tasks.trainer.custom_metrics import OnEitherDevice

MAX_LOGIT = 110.0
"""Stands for the probabilities 0 and 1. The logits of all other float32 values are smaller."""

_models: weakref.WeakSet[nn.Module] = weakref.WeakSet()


def members(model: Any, loss: Any, metrics: Any, optimiser: Any, collate: Any, example: Any) -> dict[str, Any]:
    """Return the attributes and methods for the arguments that are not ``None``.

    Raises:
        TaskError: If one is not a suitable function.
    """
    if isinstance(model, nn.Module):
        raise _shared_model(model)
    functions = {"_model": checked("model", model)}
    found: dict[str, Any] = {"model": _model}
    if loss is not None:
        functions["_loss"] = checked("loss", loss() if isinstance(loss, type) else loss, "outputs", "targets")
        if isinstance(loss, nn.Module) and any(parameter.requires_grad for parameter in loss.parameters()):
            raise TaskError("loss has parameters, which would not be trained", hint="make them part of the model")
        found |= {"loss": _loss, "_is_cross_entropy": _is_cross_entropy(functions["_loss"])}
        if loss is functional.binary_cross_entropy_with_logits or type(functions["_loss"]) is nn.BCEWithLogitsLoss:
            found |= {"predictions": _binary_predictions, "_binary_outputs": "logits"}
        elif loss is functional.binary_cross_entropy or type(functions["_loss"]) is nn.BCELoss:
            found |= {"predictions": _binary_predictions, "_binary_outputs": "probabilities"}
    if metrics is not None:
        if not isinstance(metrics, Mapping) or "loss" in metrics:
            raise TaskError('metrics must map names other than "loss" to functions', hint='metrics={"mae": F.l1_loss}')
        for name, metric in metrics.items():
            functions[f"_metric_{name}"] = checked(f"the metric {name}", metric, "outputs", "targets")
        found |= {"_metrics": tuple(metrics), "metrics": _metrics, "record_metrics": _record_metrics}
    if optimiser is not None:
        needs_rate = _needs_rate(optimiser)
        checked("optimiser", functools.partial(optimiser, lr=1.0) if needs_rate else optimiser, "parameters")
        functions["_optimiser"] = optimiser
        found["optimiser"] = _optimiser_of_class if needs_rate or isinstance(optimiser, type) else _optimiser
    if collate is not None:
        functions["collate"] = checked("collate", collate, "examples")
    if example is not None:
        found |= {"_example": example, "serving_module": _serving_module}
    # The digest of the task's code covers this text, and so the choice among a library's functions.
    described = [(name, it, vars(it) if isinstance(it, nn.Module) else "") for name, it in functions.items()]
    found["_description"] = re.sub(r" at 0x\w+", "", repr(described))
    return found | {name: staticmethod(function) for name, function in functions.items()}


def checked(what: str, function: Any, *arguments: str) -> Callable[..., Any]:
    """Return a function, or raise a ``TaskError`` if it does not take these arguments."""
    try:
        inspect.signature(function).bind(*arguments)
    except ValueError:
        pass  # a function in C may have no signature
    except TypeError as err:
        cause = str(err) if callable(function) else f"it is of type {type(function).__name__}"
        raise TaskError(
            f"{what} must be a function of ({', '.join(arguments)}): {cause}",
            hint=f"pass {' '.join(['lambda', ', '.join(arguments)]).strip()}: …",
        ) from err
    valid: Callable[..., Any] = function
    return valid


def _needs_rate(optimiser: Any) -> bool:
    try:
        return inspect.signature(optimiser).parameters["lr"].default is inspect.Parameter.empty
    except (KeyError, TypeError, ValueError):
        return False


def _shared_model(model: nn.Module) -> TaskError:
    return TaskError(
        f"model must build a new {type(model).__name__} at each call, because every site trains its own",
        hint="pass the class, or lambda: Net(…); to start from a model's weights, lambda: copy.deepcopy(net)",
        public=True,
    )


def _model(task: Any) -> nn.Module:
    model = task._model()
    if not isinstance(model, nn.Module):
        raise TaskError(f"model returned {type(model).__name__}, not a torch.nn.Module", public=True)
    if model in _models:
        raise _shared_model(model)
    _models.add(model)
    return model


def _is_cross_entropy(loss: Any) -> bool:
    if type(loss) is nn.CrossEntropyLoss and loss.weight is None:
        return (loss.reduction, loss.label_smoothing, loss.ignore_index) == ("mean", 0, -100)
    return loss is functional.cross_entropy


def _apply(function: Any, outputs: Any, targets: Any) -> Any:
    """Call a loss or a metric. Those of torch would compare outputs ``(N, 1)`` with targets ``(N,)`` in all pairs."""
    outputs = own_loss.logits_in(outputs) if own_loss.is_hugging_face(outputs) else outputs
    if isinstance(outputs, Tensor) and isinstance(targets, Tensor):
        if isinstance(function, nn.Module):
            function.to(outputs.device)
        inner = function.func if isinstance(function, functools.partial) else function
        name = f"{getattr(inner, '__module__', '')}.{getattr(inner, '__name__', type(inner).__name__)}".lower()
        is_elementwise = re.match(r"torch\..*\.(mse|l1|smooth|huber|bce|binary|poisson|soft)", name)
        if is_elementwise and outputs.squeeze().shape == targets.squeeze().shape:
            targets = targets.reshape(outputs.shape)
            targets = targets if targets.is_floating_point() else targets.float()
    result = function(outputs, targets)
    if own_loss.derives_from(function, ("torchmetrics.",)):
        function.reset()  # it would keep the predictions of all batches, sites and rounds
    return result


def _loss(task: Any, model: nn.Module, inputs: Any, targets: Any) -> Any:
    expected = targets if structure.has_targets(targets) else inputs
    if targets is None and str(getattr(task._loss, "__module__", "")).startswith("torch."):
        expected = getattr(inputs, "y", inputs)  # of a batch of graphs, which only a custom function can take whole
    return _apply(task._loss, structure.call_model(model, inputs), expected)


def _binary_predictions(task: Any, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    if outputs.numel() != len(outputs):  # several labels
        return outputs, targets
    if task._binary_outputs == "probabilities":
        outputs = torch.logit(outputs).clamp(-MAX_LOGIT, MAX_LOGIT)
    return functional.pad(outputs.reshape(-1, 1), (1, 0)), (targets.flatten() > 0.5).long()


def _metrics(task: Any, outputs: Any, targets: Any) -> dict[str, Any]:
    if not structure.has_targets(targets):
        raise TaskError("metrics need targets, but the examples have none", hint="yield pairs (x, x)", public=True)
    outputs = own_loss.logits_in(outputs)
    return {name: _apply(getattr(task, f"_metric_{name}"), outputs, targets) for name in task._metrics}


def _record_metrics(task: Any, outputs: Any, targets: Any) -> dict[str, Tensor]:
    batch = outputs, targets
    device = next(leaf.device for leaf in batches.leaves(batch) if torch.is_tensor(leaf))
    measure = OnEitherDevice(functools.partial(_metrics, task), device.type)
    rows = [measure(*batches.slice_batch(batch, row, row + 1)) for row in range(batches.size(batch))]
    return {name: torch.stack([torch.as_tensor(row[name], device=device) for row in rows]) for name in task._metrics}


def _optimiser(task: Any, parameters: Iterable[nn.Parameter], training: TrainingConfig) -> Any:
    if training.schedule or training.warmup_rounds:
        warning = (
            f"training.{'schedule' if training.schedule else 'warmup_rounds'} has no effect: the optimiser function "
            "sets its own rate; pass optimiser=lambda parameters, lr: …, and set training.learning_rate"
        )
        data_warnings.warn(warning, public=warning)
    return task._optimiser(parameters)


def _optimiser_of_class(task: Any, parameters: Iterable[nn.Parameter], training: TrainingConfig) -> Any:
    if not training.own_rate or _needs_rate(task._optimiser):
        return task._optimiser(parameters, lr=training.learning_rate)
    if training.final_learning_rate:
        problem = "training.final_learning_rate is set, but the first rate is the optimiser's own"
        raise FaultError(problem, hint="set training.learning_rate too", public=True, key="training.learning_rate")
    optimiser = task._optimiser(parameters)
    scheduled_share = training.learning_rate / TrainingConfig().learning_rate
    if scheduled_share != 1:
        for group in optimiser.param_groups:
            group["lr"] *= scheduled_share
    return optimiser


def _serving_module(task: Any, model: nn.Module) -> ServingModule:
    return ServingModule.from_example(model, task._example, classes=tuple(map(str, task._reader.classes)))
