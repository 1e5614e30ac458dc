"""Compares a model before and after a local training, to find what the update would lose."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from fl.arrays import Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.system.text import join_names
from fl.tasks.base import Task
from fl.tasks.interface.trainer import Work
from fl.tasks.trainer import integer_buffers, parameters, unsent_tensors
from fl.tasks.user_code import code
from fl.tasks.weights.frozen import local_names

if TYPE_CHECKING:
    from torch import nn


@contextlib.contextmanager
def checked(task: Task, model: nn.Module, work: Work) -> Iterator[None]:
    """Enclose a training. Remove the wrappers that it puts around layers, and report changes that are not sent.

    Raises:
        TaskError: If it renames a trained tensor in another way, or changes a frozen one.
        FaultError: If it adds a trainable parameter, or changes a persistent buffer that the run does not share.
    """
    arrays = work.arrays
    children = [(parent, *pair) for parent in model.modules() for pair in parent._modules.items()]
    before = parameters.state_tensors(model)
    unsent = {} if code.is_built_in(task.model) else unsent_tensors.digests(model)
    with parameters.check_base_unchanged(model, arrays):
        yield
        trained = parameters.state_tensors(model)
        for parent, name, child in children:
            current = parent._modules.get(name)
            if current is not None and current is not child and child in set(current.modules()):
                parent._modules[name] = child  # as after torch.compile or DataParallel
        after = parameters.state_tensors(model)
        if renamed := [name for name in before if name not in after]:
            raise TaskError(
                f"training renamed or removed {join_names(renamed)}, so the trained values cannot be sent",
                hint="prune, parametrise and replace layers in model(), or end with prune.remove or its equivalent",
                public=True,
            )
    known = {id(after[name]) for name in before}
    if lost := [name for name, tensor in trained.items() if id(tensor) not in known and name not in before]:
        _report_added(lost, is_trained=any(trained[name].requires_grad for name in lost))
    if unsent and (changed := _changed(model, unsent, arrays)):
        _report_changed(task, changed, model, work)


def _report_added(names: list[str], *, is_trained: bool) -> None:
    """Refuse a new parameter. A new buffer or frozen layer is as often a cache or a teacher."""
    problem = f"training added {join_names(names)} to the model, which is not sent"
    hint = "create all tensors in model()"
    if is_trained:
        data_warnings.refuse(problem, public=problem, hint=hint)
    else:
        _warn(f"{problem}; {hint}")


def _report_changed(task: Task, names: list[str], model: nn.Module, work: Work) -> None:
    """Refuse a change of the model's saved state. Any other tensor is as often a cache, or a batch's hidden state."""
    saved = [name for name in integer_buffers.of(model) if name in names]
    problem = (
        f"training changed {join_names(saved or names)}, which is not sent, and is reset in each round and in the "
        "final model"
    )
    if not saved:
        _warn(f"{problem}; keep such state in a persistent buffer, with register_buffer")
        return
    hint = "share it: is_shared must allow that, a run.initial_model must have it, and its values must be below 2**24"
    is_under_way = work.site.round > 1 and set(saved) <= set(integer_buffers.shared(task, model))
    if is_under_way:  # a run whose model lacks the buffer continues as it began
        _warn(f"{problem}; {hint}")
    else:
        data_warnings.refuse(problem, public=problem, hint=hint)


def _changed(model: nn.Module, before: dict[str, tuple[tuple[int, ...] | None, bytes]], arrays: Arrays) -> list[str]:
    """Return the unsent tensors with new values. One with a new shape is a cache, and a local layer keeps its own."""
    after = unsent_tensors.digests(model)
    same_shape = [name for name in before if name in after and after[name][0] == before[name][0]]
    changed = [name for name in same_shape if after[name] != before[name] and name not in arrays]
    if not changed:  # a snapshot copies all local tensors
        return []
    local = parameters.snapshot(model, local_names(arrays))
    return [name for name in changed if name not in local]


def _warn(message: str) -> None:
    data_warnings.warn(message, public=message)
