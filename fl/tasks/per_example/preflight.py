"""Checks of a task before a private run, so that a refusal spends no budget."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from fl.config.task_specs import spec_of
from fl.errors import TaskError
from fl.tasks.base import Site, Task, overrides
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.data.reporting import unreported
from fl.tasks.interface import opt_in
from fl.tasks.interface.site import use_site
from fl.tasks.interface.trainer import Feature
from fl.tasks.per_example.mapping import record_gradients, unsupported_error
from fl.tasks.per_example.metrics import check_metric_names
from fl.tasks.per_example.model import check_layers, check_model, trainable_names
from fl.tasks.per_example.records import as_records, check_unit
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.trainer import dry_run, lightning_module
from fl.tasks.trainer.frozen_statistics import freeze_statistics
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.user_code import code


def check_task(task: Task, table: Mapping[str, Any], protects: str, metrics: Collection[str] = ()) -> nn.Module:
    """Run the privacy checks of a task and its ``[task]`` table that need no data, and return the task's model.

    ``metrics`` are the names in ``privacy.metric_limits``. A custom ``record_metrics`` needs a record to be checked.

    Raises:
        TaskError: Naming the layer or the option.
    """
    trainer_of(task).require(Feature.PRIVACY)
    opt_in.check_private(opt_in.methods_of(task))
    if protects != "site":
        task.check_private()
        loaders.check_private(task)
    if ":" not in table["name"]:
        check_unit(protects, has_patients=bool(table.get("group")))
    if ":" not in table["name"] or not overrides(task, "record_metrics"):
        check_metric_names(task, metrics, ["loss", *_default_metric_names(task, table)])
    model = task.model()
    freeze_statistics(model, lambda name, tensor: task.role(name, tensor) == "frozen")
    check_layers(model)
    return model


def rehearse(task: Task, site: Site, protects: str) -> None:
    """Refuse a model that would fail in a private round, before any budget is spent. Only a record's shapes are used.

    Raises:
        TaskError: With the reason.
    """
    opt_in.check_private(opt_in.methods_of(task))
    is_built_in = all(code.is_built_in(it) for it in (task.model, task.loss, task.train_data))
    with use_site(site), unreported(), deterministic(0, torch.device("cpu"), cpu_threads=1):
        model = dry_run.build(task)
        freeze_statistics(model, lambda name, tensor: task.role(name, tensor) == "frozen")
        check_layers(model)
        if protects != "site":
            lightning_module.check_per_record(task, model)
        if is_built_in:
            if protects != "site":
                loaders.check_private(task)
            return
        dataset: Any = None
        try:
            dataset = loaders.read(task, site)
            batch = dry_run.first_example(dataset, site.id)
        except Exception:  # a fault of the data, which the site reports in the first round
            if protects != "site":
                loaders.check_private(task, dataset)
            return
        if protects != "site":
            dataset = as_records(task, dataset)
            batch = dry_run.first_example(dataset, site.id)
        check_model(task, model, dataset)
        if protects == "site" or not (names := trainable_names(model)):
            return
        gradients = record_gradients(model, task.loss, names)
        try:
            with torch.no_grad():
                gradients(*batches.blank(batch))
        except (RuntimeError, ValueError, IndexError) as err:
            _check_without_privacy(task, model, batch)
            raise unsupported_error(err) from err


def _check_without_privacy(task: Task, model: nn.Module, single: Any) -> None:
    """Raise a ``TaskError`` if the loss also fails on an ordinary batch of placeholders."""
    pair = batches.map_only_tensors(single, lambda tensor: torch.cat([tensor, tensor]))
    try:
        dry_run.on_placeholder(functools.partial(task.loss, model), pair)
    except (RuntimeError, ValueError, IndexError) as err:
        problem = "the model, or its loss, fails on a placeholder with the examples' shapes and types"
        reason = str(err).split("\n", 1)[0]
        hint = "check that the model's inputs and outputs match the data"
        raise TaskError(f"{problem}: {reason}", hint=hint, public=problem) from err


def _default_metric_names(task: Task, table: Mapping[str, Any]) -> Iterable[str]:
    """Return the names that ``record_metrics`` of ``Task`` or of a built-in task computes."""
    if spec_of(table).outcome == "classes_or_text":  # for generation, the outputs below would have the wrong shape
        return ["accuracy"]
    return task.record_metrics(torch.zeros(1, 2), torch.zeros(1, dtype=torch.int64))
