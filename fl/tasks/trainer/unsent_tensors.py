"""The tensors of a model that a run's arrays may lack: integer and non-persistent buffers, and plain attributes.

They have the values that ``Task.model`` gives them, in every request. A model without a frozen base does not record its
run's seed, so every process builds it from ``MODEL_SEED``. A model whose unsent tensors are random also starts from
that seed, because its other tensors may be computed from them.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

import numpy as np

from fl import seeding
from fl.errors import FaultError
from fl.tasks.base import Task
from fl.tasks.data import fingerprints
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose
from fl.tasks.trainer import integer_buffers
from fl.tasks.trainer.dry_run import build
from fl.tasks.trainer.own_loss import derives_from
from fl.tasks.user_code import code

if TYPE_CHECKING:
    from torch import nn

MODEL_SEED = seeding.derive(0, "unsent tensors")


def initial_model(task: Task, run_seed: int) -> tuple[nn.Module, int]:
    """Return the model with which a run starts, and the seed that it was built from.

    Raises:
        FaultError: If every site would have other values in a tensor that is not sent.
    """

    def build_from(seed: int) -> nn.Module:
        with deterministic(seed, choose("cpu"), cpu_threads=1):
            return build(task)

    seed = seeding.derive(run_seed, "initial parameters")
    model = build_from(seed)
    first = {} if code.is_built_in(task.model) else digests(model)
    if not first:
        return model, seed
    del model  # so that only one is in memory
    fixed = digests(build_from(MODEL_SEED))
    if fixed != first:
        seed = MODEL_SEED
    model = build_from(seed)
    shared = integer_buffers.shared(task, model)
    for name, digest in digests(model).items():
        if digest != fixed.get(name) and name not in shared:
            raise FaultError(
                f"{name} is not sent, and differs each time that the model is built, so the sites' models would differ",
                hint="draw it from a global or a seeded generator, or make it a buffer with register_buffer",
                public=True,
            )
    return model, seed


def digests(model: nn.Module) -> dict[str, tuple[tuple[int, ...] | None, bytes]]:
    """Return the shape and a digest of each unsent tensor or array. A container of them has no shape."""
    found = {}
    for path, module in model.named_modules():
        if derives_from(module, ("torchmetrics.",)):
            continue
        for name, value in {**vars(module), **module._buffers}.items():
            if _is_unsent(module, name, value):
                digest = hashlib.sha256()
                for content in fingerprints.contents(value):
                    digest.update(content)
                found[f"{path}.{name}".removeprefix(".")] = getattr(value, "shape", None), digest.digest()
    return found


def _is_unsent(module: nn.Module, name: str, value: Any) -> bool:
    import torch

    if isinstance(value, list | tuple) and value:
        value = value[0]
    if not isinstance(value, torch.Tensor | np.ndarray):
        return False
    if any(getattr(value, kind, False) for kind in ("is_meta", "is_nested", "is_quantized")):  # no plain bytes
        return False
    if name == "num_batches_tracked":  # without it, a cumulative average covers the round, which is as good
        return False
    if name in module._buffers:
        return name in module._non_persistent_buffers_set or not torch.as_tensor(value).is_floating_point()
    is_derived = module._parameters.keys() & {f"{name}_orig", f"{name}_v"}  # by pruning or weight normalisation
    return not (is_derived or name in ("_flat_weights", "_example_input_array"))  # of an RNN, and of Lightning
