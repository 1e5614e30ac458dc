"""Runs a model on a placeholder with the shapes of a site's first example, and so gives lazy modules their shapes.

The site that creates a run's initial parameters does the dry run. Everywhere else, including the centre and an export,
lazy modules take their shapes from the parameters that are loaded, so no data is needed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from fl.arrays import Arrays
from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.data import batches
from fl.tasks.data.loading import dtypes, loaders
from fl.tasks.data.reporting import unreported
from fl.tasks.interface.site import current_site

if TYPE_CHECKING:
    from torch import Tensor, nn

T = TypeVar("T")


def on_placeholder(function: Callable[..., T], batch: Any) -> T:
    """Call a function with zeros in place of a batch's values, or with ones, because a length of 0 may be invalid."""
    import torch

    zeros = batches.blank(batch)
    with contextlib.suppress(RuntimeError, IndexError, ValueError):
        return function(*zeros)
    return function(*batches.map_only_tensors(zeros, torch.ones_like))


def build(task: Task, *known: Arrays) -> nn.Module:
    """Return a new model whose lazy modules have the shapes of the ``known`` tensors, or of the current site's data.

    Raises:
        TaskError: Naming a tensor whose shape neither gives.
    """
    model = task.model()
    if not (lazy := _lazy_tensors(model)):
        return model
    shapes = {name: arrays[name].shape for arrays in known for name in lazy if name in arrays}
    if len(shapes) == len(lazy):
        for name, shape in shapes.items():
            _materialise(model.get_submodule(name.rpartition(".")[0]), lazy[name], shape)
        return model
    reason = _run_once(task, model)
    if left := _lazy_tensors(model):
        raise TaskError(
            f"the lazy tensor {min(left, key=shapes.__contains__)} has no shape, because {reason}",
            hint="give its layer an input size, as in nn.Linear instead of nn.LazyLinear",
            public=True,
        )
    return model


def _lazy_tensors(model: nn.Module) -> dict[str, Tensor]:
    from torch.nn.parameter import is_lazy

    return {name: tensor for name, tensor in model.state_dict(keep_vars=True).items() if is_lazy(tensor)}


def _run_once(task: Task, model: nn.Module) -> str:
    """Compute the loss of a placeholder in evaluation mode, and return why a module may still be lazy."""
    import torch

    try:
        site = current_site()
    except TaskError:
        return "only a site's data determines it"
    modes = {module: module.training for module in model.modules()}
    with unreported(), torch.no_grad():
        with torch.random.fork_rng(devices=[]):  # the initial values must not depend on the site
            batch = first_example(loaders.read(task, site), site.id)
        convert = dtypes.Converter(model)
        convert.attempt(lambda: on_placeholder(lambda *pair: task.loss(model.eval(), *pair), convert(batch)))
    for module, mode in modes.items():
        module.training = mode
    return "the loss does not use it in evaluation mode"


def first_example(dataset: Any, site: str) -> Any:
    """Return a batch with the first training example."""
    batches.count(dataset, f"site {site}", "training")
    return next(batches.batches(loaders.head(dataset), 1))


def _materialise(module: Any, tensor: Any, shape: tuple[int, ...]) -> None:
    """Give a lazy tensor a shape. A layer of torch also becomes the regular one, as it does in its first call."""
    import torch

    if not torch.nn.parameter.is_lazy(tensor):  # together with its layer's weight
        return
    if not type(module).__module__.startswith("torch.nn.modules."):
        tensor.materialize(shape)
        return
    has_inputs_first = len(shape) < 2 or getattr(module, "transposed", False)
    inputs = shape[0] if has_inputs_first else shape[1] * getattr(module, "groups", 1)
    module._infer_parameters(module, (torch.empty(1, inputs, *shape[2:]),))
