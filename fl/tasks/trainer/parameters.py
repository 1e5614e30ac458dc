"""Converts between torch models and the arrays that are sent: the ``state_dict()`` tensors, as float32.

Arrays that identify a base (``fl.tasks.weights.frozen``) hold only the tensors whose ``Task.role`` is ``shared``; each
site builds the frozen ones and checks their digest. Arrays without a base include the frozen tensors. Marker entries
stand for local tensors. Integer buffers (``integer_buffers``) are optional: one that the arrays lack keeps its value.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import warnings
from collections.abc import Collection, Container, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, get_args

import numpy as np

from fl.arrays import F32, ArrayFile, Arrays, FileArrays, Layout
from fl.errors import TaskError
from fl.system.current_task.task_times import timed
from fl.tasks.base import Task, assigns_roles
from fl.tasks.interface import loaded_parts
from fl.tasks.runtime import scratch
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose
from fl.tasks.trainer import integer_buffers
from fl.tasks.trainer.dry_run import build
from fl.tasks.trainer.frozen_statistics import freeze_statistics
from fl.tasks.trainer.unsent_tensors import MODEL_SEED
from fl.tasks.user_code import code, seeds
from fl.tasks.weights import adapters
from fl.tasks.weights.frozen import LOCAL, BaseMismatchError, FrozenBase, Role, base_of, check_complete, local_names

if TYPE_CHECKING:
    from torch import Tensor, nn

HASHING_THREADS = 8
"""Threads that hash a large base; together they are faster than the disk."""
_MAPPED_BYTES = 16 << 20


def get(model: nn.Module, like: Container[str] | None = None) -> dict[str, F32]:
    """Copy a model's parameters and persistent buffers; with ``like``, only those that it names.

    Raises:
        TaskError: If one is complex, which no strategy can average as float32.
    """
    integers = integer_buffers.exact(model) if like is None else integer_buffers.of(model)
    return {
        name: np.array(tensor.detach().float().cpu().numpy(), dtype=np.float32)
        for name, tensor in (_floating(model) | integers).items()
        if like is None or name in like
    }


def roles(task: Task, model: nn.Module) -> dict[str, Role]:
    """Return the role of each floating-point tensor.

    Raises:
        TaskError: If the task returns an unknown role.
    """
    found = {name: task.role(name, tensor) for name, tensor in _floating(model).items()}
    for name, role in found.items():
        if role not in get_args(Role):
            raise TaskError(
                f"the task's role method returned an unknown role for {name}",
                hint='return "shared", "frozen" or "local"',
                public=True,
            )
    return found


def shared_arrays(task: Task, model: nn.Module, seed: int, local: Collection[str] = ()) -> dict[str, F32]:
    """Return the shared tensors of a model built with ``seed``, plus the marker entries of any others.

    Args:
        task: Assigns the roles.
        model: A fresh model.
        seed: The seed with which it was built.
        local: Shared tensors to keep local instead.

    Raises:
        TaskError: If no tensor is shared, or a tied tensor would be both local and shared.
    """
    adapters.check_head(model)
    assigned = roles(task, model) | dict.fromkeys(local, "local")
    shared = [name for name, role in assigned.items() if role == "shared"]
    local_tensors = [name for name, role in assigned.items() if role == "local"]
    arrays = get(model, {*shared, *integer_buffers.shared(task, model, local_tensors)})
    frozen = _frozen(model, {*shared, *local_tensors})
    if not (frozen or local_tensors):
        return arrays
    if local_tensors:
        _check_local(model, shared, local_tensors)
    if not shared:
        raise TaskError("all of the model is frozen", hint="set requires_grad on at least one parameter", public=True)
    size_bytes = sum({tensor.data_ptr(): tensor.nbytes for tensor in frozen.values()}.values())  # tied ones once
    markers = [*(LOCAL + name for name in local_tensors), FrozenBase(_digest(frozen), size_bytes, seed).entry]
    return arrays | {name: np.empty(0, np.float32) for name in markers}


def _check_local(model: nn.Module, shared: Collection[str], local: Collection[str]) -> None:
    tensors = _floating(model)
    if not any(tensors[name].requires_grad for name in shared):
        raise TaskError(
            "every trainable parameter is local, so the sites would share nothing",
            hint="keep fewer layers local",
            public=True,
        )
    shared_by_id = {id(tensors[name]): name for name in shared}
    for name in local:
        if tied := shared_by_id.get(id(tensors[name])):
            raise TaskError(
                f"{name} is local, but it is the same tensor as {tied}, which is shared",
                hint="keep both local, or share both",
                public=True,
            )


def whole_model(task: Task, entry: str) -> dict[str, F32] | None:
    """Return all tensors of a new model with the base ``entry``; ``None`` if the task assigns the roles itself.

    Raises:
        BaseMismatchError: If the frozen part here differs from that base.
    """
    base = base_of([entry])
    if base is None or assigns_roles(task):
        return None
    with deterministic(base.seed, choose("cpu"), cpu_threads=1):
        model = build(task)
    with _explaining_unstable_names(task, model):
        _check_base(model, trained_tensors(task, model), base)
    return get(model)


def buffer_names(task: Task, seed: int) -> list[str]:
    """Return the names of a new model's shared tensors that are not parameters."""
    from torch import nn

    with deterministic(seed, choose("cpu"), cpu_threads=1):
        model = task.model()
    tensors = _floating(model) | integer_buffers.exact(model)
    buffers = {name: tensor for name, tensor in tensors.items() if not isinstance(tensor, nn.Parameter)}
    return [name for name, tensor in buffers.items() if task.role(name, tensor) == "shared"]


def update(model: nn.Module, arrays: Arrays) -> dict[str, F32]:
    """Return the model's parameters minus the ``arrays`` that were loaded into it, in the same layout.

    Marker entries are zero. The arrays are views of one vector, which can be masked without a copy.

    Raises:
        TaskError: If a tensor has changed its shape.
    """
    layout = Layout.of(arrays)  # a file that another program wrote has another order than the model
    shapes = dict(layout.entries)
    # An integer buffer with a new shape is a cache, such as one of positions.
    integers = {name: buffer for name, buffer in integer_buffers.of(model).items() if buffer.shape == shapes.get(name)}
    tensors = _floating(model) | integers
    moved = layout.split(np.empty(layout.size, np.float32))
    for name, before in _releasing(arrays):
        if name not in tensors:
            moved[name].fill(0.0)
            continue
        after = tensors[name].detach().float().cpu().numpy()
        if after.shape != before.shape:  # it could be broadcast
            raise TaskError(f"training changed the shape of {name}", hint="resize layers in model()", public=True)
        np.subtract(after, np.asarray(before, np.float32), out=moved[name])
    return moved


def _releasing(arrays: Arrays) -> Iterator[tuple[str, F32]]:
    """Yield the arrays. The pages of a mapped file are released on the way, so that they never add up to a model."""
    mapped_bytes = 0
    for name, array in arrays.items():
        yield name, array
        mapped_bytes += array.nbytes
        if isinstance(arrays, FileArrays) and mapped_bytes >= _MAPPED_BYTES:
            arrays.file.release()
            mapped_bytes = 0


def load_model(task: Task, arrays: Arrays | Path | str, local: Arrays | None = None) -> nn.Module:
    """Build a task's model on the CPU and load a run's parameters into it.

    During a site's request, a loaded model is reused instead. Its parameters may still be on a GPU, so call ``to``.

    Args:
        task: The task, with the options of that run.
        arrays: The parameters, or their safetensors file.
        local: A site's local tensors, if the run has any. If it is empty, they have their initial values.

    Raises:
        BaseMismatchError: If the frozen base here differs from the run's.
        IncompleteModelError: If the run has local tensors, and ``local`` is not given.
        TaskError: If the parameters do not match the model.
        JournalError: If the file cannot be read.
    """
    if isinstance(arrays, Path | str):
        with ArrayFile(Path(arrays)) as file:
            adapters.check_task(task, file)
            return load_model(task, file.arrays(), local)
    if local is None:
        check_complete(arrays)
    with timed("loading"):
        base = base_of(arrays)
        new_model = functools.partial(_new_model, task, arrays, local, base)
        run = loaded_parts.run_of(task)
        model = run.model(base, [*arrays, *(local or ())], new_model) if run else new_model()[0]
        with _explaining_unstable_names(task, model):
            _fill(task, model, arrays, local, base)
    return model


@scratch.loading()
def _new_model(
    task: Task, arrays: Arrays, local: Arrays | None, base: FrozenBase | None
) -> tuple[nn.Module, Collection[str]]:
    """Build a model and verify its base; return it with the names of its frozen tensors."""
    cpu = choose("cpu")  # imports torch, so that it is seeded
    if base is None:
        with seeds.seeded(MODEL_SEED):
            model = build(task, arrays)
        adapters.check_tensors(task, model, arrays)
        return model, ()
    with deterministic(base.seed, cpu, cpu_threads=1), seeds.unchanged():
        model = build(task, arrays, local or {})
    adapters.check_tensors(task, model, arrays)
    trained = trained_tensors(task, model)
    with _explaining_unstable_names(task, model):
        _check_base(model, trained, base)
    freeze_statistics(model, lambda name, _: name not in trained)
    return model, frozenset(_frozen(model, trained))


@contextlib.contextmanager
def _explaining_unstable_names(task: Task, model: nn.Module) -> Iterator[None]:
    """If a custom model does not match the run's, build another, because its names may differ in each call."""
    try:
        yield
    except TaskError as err:
        if code.is_built_in(task.model):
            raise
        with seeds.unchanged():
            other_names = state_tensors(task.model()).keys()
        if other_names == state_tensors(model).keys():
            raise
        raise TaskError(
            "two calls of the task's model method gave its tensors different names, so the weights cannot be loaded",
            hint="give every layer a fixed name; with Keras, call keras.backend.clear_session() first in that method",
            public=True,
        ) from err


def _fill(task: Task, model: nn.Module, arrays: Arrays, local: Arrays | None, base: FrozenBase | None) -> None:
    chosen = trained_tensors(task, model) if base else _floating(model)
    for name in local_names(arrays):
        tensor = chosen.pop(name, None)
        if tensor is not None:  # otherwise the entry is reported as unexpected
            chosen[LOCAL + name] = tensor if arrays[LOCAL + name].size else tensor.new_empty(0)
    _load_into(chosen | _integers_in(model, arrays), arrays, base)
    if local:
        restore(model, local)


def with_initial_local(task: Task, arrays: Arrays) -> Arrays:
    """Return the arrays with initial values in place of the markers of local tensors, for training at one site only."""
    if not local_names(arrays):
        return arrays
    base = {name: array for name, array in arrays.items() if base_of([name])}
    return get(load_model(task, arrays, {}), {name.removeprefix(LOCAL) for name in arrays}) | base


def snapshot(model: nn.Module, names: Collection[str]) -> dict[str, F32]:
    """Copy these tensors for a site's state, with the integer buffers of their layers, such as a batch counter."""
    from torch import nn

    wanted, layers = dict.fromkeys(names), {name.rpartition(".")[0] for name in names}
    return {
        name: np.array(tensor.detach().float().cpu().numpy(), dtype=np.float32)
        for name, tensor in state_tensors(model).items()
        if name in wanted
        or (name.rpartition(".")[0] in layers and not (tensor.is_floating_point() or isinstance(tensor, nn.Parameter)))
    }


def restore(model: nn.Module, saved: Arrays) -> None:
    """Load a ``snapshot``.

    Raises:
        TaskError: If it does not match the model.
    """
    tensors = state_tensors(model)
    _load_into({name: tensors[name] for name in saved if name in tensors}, saved, None)


def set(model: nn.Module, arrays: Arrays) -> None:  # noqa: A001  (parameters.set mirrors parameters.get)
    """Load arrays into a model, converting each to the dtype and device of the tensor that it replaces.

    Raises:
        TaskError: If a name is missing or unexpected, a shape is wrong, or the base differs. The model is then
            unchanged.
    """
    check_complete(arrays)
    tensors = _floating(model)
    if base := base_of(arrays):
        tensors = {name: tensors[name] for name in arrays if name in tensors}
        _check_base(model, tensors, base)
    _load_into(tensors | _integers_in(model, arrays), arrays, base)


@contextlib.contextmanager
def check_base_unchanged(model: nn.Module, arrays: Arrays) -> Iterator[None]:
    """Check that the enclosed training does not modify frozen tensors, because such changes would be silently lost.

    Raises:
        TaskError: On exit, naming the modified tensor.
    """

    def samples() -> dict[str, bytes]:
        frozen = _frozen(model, {*arrays, *local_names(arrays)}) if base_of(arrays) else {}
        return {
            name: _hashed(tensor.detach().flatten()[:: tensor.numel() // 1024 | 1]) for name, tensor in frozen.items()
        }

    before = samples()
    untrainable = {name for name, parameter in model.named_parameters() if not parameter.requires_grad}
    yield
    if changed := next((name for name, sample in samples().items() if sample != before.get(name)), None):
        if changed in untrainable and model.get_parameter(changed).requires_grad:
            raise TaskError(
                f"training unfroze {changed}, which is not shared with the centre, because model() froze it",
                hint="leave it trainable there, and call requires_grad_(epoch >= first_epoch) in every epoch",
                public=True,
            )
        raise TaskError(
            f"training changed {changed}, which is not shared with the centre",
            hint="to average such tensors, as for an EMA copy or running statistics, add this method to the task: "
            "def is_shared(self, name, tensor): return True. To keep them at each site instead, which leaves the "
            "global model incomplete, set run.site_state = true and add: "
            'def role(self, name, tensor): return "shared" if self.is_shared(name, tensor) else "local"',
            public=True,
        )


def _load_into(tensors: Mapping[str, Tensor], arrays: Arrays, base: FrozenBase | None) -> None:
    import torch

    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()} | ({base.entry: (0,)} if base else {})
    received_layout = Layout.of(arrays)
    if shapes != dict(received_layout.entries):
        own_layout = Layout(tuple(shapes.items()))
        problem = "these parameters do not match this model"
        hint = "the centre and the sites must use the same task with the same options"
        public = f"{problem}: {received_layout.redacted_difference(own_layout)}; {hint}"
        raise TaskError(f"{problem}: {own_layout.difference(received_layout)}", hint=hint, public=public)
    with torch.no_grad(), warnings.catch_warnings(action="ignore", category=UserWarning):  # about read-only maps
        for name, tensor in tensors.items():
            values = torch.from_numpy(np.asarray(arrays[name], order="C"))
            if tensor.is_floating_point():
                tensor.copy_(values)
            elif not torch.equal(tensor.float().cpu(), values):  # an expanded constant cannot be written to
                tensor.copy_(values.round())
    if isinstance(arrays, FileArrays):
        arrays.file.release()


def state_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return ``state_dict()`` without the other objects that ``get_extra_state`` may add."""
    import torch

    return {name: value for name, value in model.state_dict(keep_vars=True).items() if torch.is_tensor(value)}


def _floating(model: nn.Module) -> dict[str, Tensor]:
    tensors = state_tensors(model)
    for name, tensor in tensors.items():
        if tensor.is_complex():
            raise TaskError(f"the parameter {name} is complex, only real ones can be averaged", public=True)
    return {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point()}


def _integers_in(model: nn.Module, arrays: Arrays) -> dict[str, Tensor]:
    """Return the integer tensors that the arrays have values for."""
    return {
        name: tensor
        for name, tensor in state_tensors(model).items()
        if not tensor.is_floating_point() and name in arrays
    }


def trained_tensors(task: Task, model: nn.Module) -> dict[str, Tensor]:
    """Return the shared and the local tensors."""
    return {name: tensor for name, tensor in _floating(model).items() if task.role(name, tensor) != "frozen"}


def _frozen(model: nn.Module, trained: Container[str]) -> dict[str, Tensor]:
    """Return the tensors that are not trained, including quantised weights but not integer counters."""
    from torch import nn

    return {
        name: tensor
        for name, tensor in state_tensors(model).items()
        if name not in trained and (tensor.is_floating_point() or isinstance(tensor, nn.Parameter))
    }


def _check_base(model: nn.Module, trained: Container[str], base: FrozenBase) -> None:
    if (local_digest := _digest(_frozen(model, trained))) != base.digest:
        raise BaseMismatchError(local_digest, base.digest)


def _digest(tensors: Mapping[str, Tensor]) -> str:
    """Hash the tensors as they are in memory, regardless of the files that they came from."""
    if sum(tensor.nbytes for tensor in tensors.values()) < 1 << 24:
        tensor_digests = list(map(_hashed, tensors.values()))
    else:
        with ThreadPoolExecutor(HASHING_THREADS) as threads:
            tensor_digests = list(threads.map(_hashed, tensors.values()))
    lines = (
        f"{name} {tensor.dtype} {list(tensor.shape)} {hashed.hex()}\n"
        for (name, tensor), hashed in zip(tensors.items(), tensor_digests, strict=True)
    )
    return hashlib.sha256("".join(sorted(lines)).encode()).hexdigest()


def _hashed(tensor: Tensor) -> bytes:
    import torch

    flat = tensor.detach().cpu().contiguous().view(-1)
    return hashlib.sha256(flat.view(torch.uint8).numpy().data if len(flat) else b"").digest()
