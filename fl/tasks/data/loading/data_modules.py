"""Takes the loaders from a ``LightningDataModule``, which is recognised without importing Lightning."""

from __future__ import annotations

from typing import Any

from fl.errors import TaskError
from fl.tasks.user_code import seeds

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_BATCH_HOOKS = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")


def is_data_module(data: Any) -> bool:
    """Whether the data is a ``LightningDataModule``, and not also a dataset."""
    modules = {kind.__module__.removesuffix(".core.datamodule") for kind in type(data).__mro__}
    return not modules.isdisjoint(_PACKAGES) and not hasattr(data, "__getitem__")


def _defines(module: Any, method: str) -> bool:
    function = getattr(module, method)
    return function is not None and getattr(function, "__module__", "").removesuffix(".core.hooks") not in _PACKAGES


def has_validation(data: Any) -> bool:
    """Whether the data is a data module with evaluation data of its own."""
    return is_data_module(data) and _defines(data, "val_dataloader")


def resolve(data: Any, part: str) -> Any:
    """Set a data module up, and return its loader for training or evaluation. Return other data unchanged."""
    if not is_data_module(data):
        return data
    set_up(data)
    return loader_of(data, part)


def set_up(module: Any) -> None:
    """Prepare a data module as ``Trainer.fit`` does; also for evaluation, because another stage may split otherwise."""
    for hook in _BATCH_HOOKS:
        if _defines(module, hook):
            problem = f"the LightningDataModule uses {hook}, which is not supported"
            raise TaskError(problem, hint="move the method to the LightningModule", public=True)
    with seeds.unchanged():  # it usually works only once, and its draws must not move the split in setup
        module.prepare_data()
    module.setup(stage="fit")


def loader_of(module: Any, part: str) -> Any:
    """Return the loader of a data module that is set up, or raise a ``TaskError`` unless it has exactly one."""
    from torch.utils.data import DataLoader

    method = "train_dataloader" if part == "training" else "val_dataloader"
    if not _defines(module, method):
        problem = f"the LightningDataModule has no {method}"
        raise TaskError(problem, hint=f"define it, or give the task other {part} data", public=True)
    loader = getattr(module, method)()
    if part != "training" and isinstance(loader, list | tuple) and len(loader) == 1:
        loader = loader[0]
    if not isinstance(loader, DataLoader):
        raise TaskError(
            f"{method} of the LightningDataModule returned a {type(loader).__name__}, not one DataLoader",
            hint="return one loader; a ConcatDataset joins several datasets",
            public=True,
        )
    return loader
