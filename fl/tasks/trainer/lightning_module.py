"""Calls the steps and hooks of a ``LightningModule`` from the built-in loop, in the order of Lightning's ``Trainer``.

The loop keeps control of batches, seeds, precision and gradient corrections. Each round has a new module and optimiser,
so schedulers are first advanced over the earlier rounds. That needs no state at the site, and so survives a resume.
"""

from __future__ import annotations

import contextlib
import dataclasses
import dis
import functools
import inspect
import itertools
import re
import sys
import types
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from fl.data import data_warnings
from fl.errors import FaultError, TaskError
from fl.metrics import weighted_mean
from fl.metrics.combining import POOLING_HINT, is_known_non_mean
from fl.tasks.base import Task, has_fit, offers_training_step, overrides, uses_training_step
from fl.tasks.data import batches
from fl.tasks.data.loading import batch_keys, dtypes, structure
from fl.tasks.interface import opt_in
from fl.tasks.interface.hooks import trainable
from fl.tasks.interface.site import current
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.custom_metrics import Corrections
from fl.tasks.trainer.measurements import LossAndMetrics
from fl.tasks.trainer.own_loss import (
    LIGHTNING,
    LOSS_HINT,
    call_step,
    defines,
    derives_from,
    loss_in,
    replaced,
    step_loss,
)

if TYPE_CHECKING:
    import torch

_REFUSED = {
    "configure_callbacks": "move the callbacks' code into the module's hooks",
    "configure_gradient_clipping": "set training.max_gradient_norm, or clip in on_before_optimizer_step",
    **dict.fromkeys(("configure_model", "configure_sharded_model"), "create all layers in __init__"),
    **{
        f"{it}_{unit}_end": "use Lightning 2's hooks" for it in ("training", "validation") for unit in ("step", "epoch")
    },
}
_STOP_HINT = "remove it; journal.keep_best keeps the best round's model, and training.max_batches shortens an epoch"
_UNUSED = ("prepare_data", "train_dataloader", "val_dataloader", "on_save_checkpoint", "on_load_checkpoint")
_OPTIMISER_KEYS = ("optimiser", "learning_rate", "momentum", "weight_decay", "schedule", "warmup_rounds")
_TRAINING_HOOK = re.compile(r"on_(fit|train|before|after)_|(setup|backward|optimizer_step|transfer_batch_to_device)$")
_VALIDATION_LOSS = re.compile(r"(e?val[a-z]*[_/ -])?loss([_/]val[a-z]*)?", re.IGNORECASE)
_MEAN_CLASS = re.compile(r"Mean(Metric|\w+Error)|\w+(Accuracy|HammingDistance)")
_OVERLAP = re.compile(r"(?<![a-z])(iou|jaccard|dice)(?![a-z])(?!.*loss)", re.IGNORECASE)
"""Such a score is computed for each image about as often as for a whole batch."""


def _unsupported(what: str, hint: str = "train it in the task's fit method") -> TaskError:
    return TaskError(f"the LightningModule uses {what}, which is not supported", hint=hint, public=True)


def _warn(message: str) -> None:
    data_warnings.warn(message, public=message)


def own_methods(model: Any) -> dict[str, Any]:
    methods = inspect.getmembers(type(structure.uncompiled(model)), inspect.isfunction)
    return {name: inspect.unwrap(method) for name, method in methods if defines(model, name)}


def has_own_optimiser(task: Task, model: Any) -> bool:
    """Whether ``configure_optimizers`` provides the optimiser for a module's steps."""
    return defines(model, "configure_optimizers") and not overrides(task, "optimiser")


def possible_module(task: Task) -> Any:
    """Return a new model if it can be a module: for a custom task, once Lightning is imported. Otherwise ``None``."""
    is_imported = any(f"{package}module" in sys.modules for package in LIGHTNING)
    is_custom = not getattr(task.model, "__module__", "").startswith("fl.tasks.builtin.")
    return task.model() if is_imported and is_custom else None


def refuse_if_ignored(task: Task, model: Any) -> None:
    """Raise a ``FaultError`` if a module's ``training_step`` is unused although its task has not chosen that."""
    is_ignored = offers_training_step(task, model) and not uses_training_step(task, model)
    is_replaced = has_fit(task) and opt_in.uses(task, "evaluate")
    if is_ignored and not is_replaced and not hasattr(task, "_is_lightning"):
        problem = "would train with cross entropy, not with its training_step and configure_optimizers"
        if has_fit(task):
            problem = "would be evaluated with cross entropy, not with its own steps"
        hint = f"write `class {type(task).__name__}(fl.Task, lightning=True)` to use them, or else lightning=False"
        raise FaultError(f"the LightningModule {problem}", hint=hint, public=True)


def _stops_early(method: Any) -> bool:
    """Whether a method's code sets the trainer's ``should_stop``, or ends an epoch by returning -1."""
    for before, it in itertools.pairwise(dis.get_instructions(method)):
        if (before.argval, it.opname, it.argval) == ("trainer", "STORE_ATTR", "should_stop"):
            return True
        returned = {"RETURN_VALUE": before.argval, "RETURN_CONST": it.argval}.get(it.opname)
        if method.__name__ == "on_train_batch_start" and returned == -1:
            return True
    return False


def _tests_one_epoch(method: Any) -> bool:
    """Whether a method's code compares the epoch or the step for equality, as ``self.current_epoch == 1`` does."""
    has_counter = False
    for instruction in dis.get_instructions(method):
        if instruction.argval in ("current_epoch", "global_step"):
            has_counter = True
        elif has_counter and (instruction.argval == "==" or instruction.opname == "CONTAINS_OP"):
            return True
        elif not instruction.opname.startswith("LOAD_"):
            has_counter = False
    return False


def _is_mean(name: str, value: Any) -> bool:
    """Whether a logged value is a mean over examples, as far as its class in torchmetrics or else its name shows."""
    if not type(value).__module__.startswith("torchmetrics."):
        return not is_known_non_mean(name)
    kind = type(value).__name__
    if kind.startswith("Multiclass"):
        return getattr(value, "average", None) == "micro" and "Jaccard" not in kind
    return bool(_MEAN_CLASS.fullmatch(kind)) and getattr(value, "squared", True)


def check(task: Task, model: Any) -> None:
    """Raise a ``TaskError`` before a run if a new model, which may be modified, has an unsupported feature."""
    import torch

    for name, method in own_methods(model).items():
        if _stops_early(method):
            raise _unsupported(f"early stopping in {name}", _STOP_HINT)
    cpu = torch.device("cpu")
    steps = Steps(task, model, TrainingConfig(), cpu, LossAndMetrics(task, model, cpu, "float32"))
    with steps.attached("fit"):
        steps.configure(epoch_steps=1000)


def check_per_record(task: Task, model: Any) -> None:
    """Raise a ``TaskError`` if a module needs more than ``training_step``, which is all that a private sum calls."""
    if not uses_training_step(task, model):
        return
    members = dir(type(structure.uncompiled(model)))  # a hook need not be a plain function
    found = [name for name in members if _TRAINING_HOOK.match(name) and defines(model, name)]
    if not model.automatic_optimization:
        found.append("manual optimisation")
    found += ["torchmetrics" for module in model.modules() if derives_from(module, ("torchmetrics.",))]
    for name, method in own_methods(model).items():
        if not name.startswith(("configure_", "on_", "validation_", "test_")):
            found += sorted({"current_epoch", "global_step", "trainer"} & {*method.__code__.co_names})
    if found:
        hint = f"a private round only differentiates each record's loss; remove it, or {LOSS_HINT}"
        raise _unsupported(f"{found[0]} with [privacy]", hint)
    data_warnings.log_once("with [privacy], configure_optimizers, validation_step and self.log have no effect")


def _check_supported(model: Any) -> None:
    if not model.automatic_optimization:
        raise _unsupported("manual optimisation (automatic_optimization = False)")
    for method, hint in _REFUSED.items():
        if defines(model, method):
            raise _unsupported(method, hint)


class _Trainer(types.SimpleNamespace):
    """What a module sees as ``self.trainer``: a single process without a logger."""

    global_rank = local_rank = current_epoch = global_step = 0
    world_size = num_devices = num_nodes = accumulate_grad_batches = 1
    is_global_zero, sanity_checking, testing, should_stop = True, False, False, False
    logger = progress_bar_callback = None
    loggers, max_steps = (), -1

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if name not in self.lengths:
            raise _unsupported(f"self.trainer.{name}", "pass the value to the module's constructor")
        self.reads_length = True
        return self.lengths[name]


class _SkippedError(Exception):
    """A step returned ``None``."""


class Steps:
    """One local training or evaluation of a module.

    Attributes:
        logged: The result of ``self.log`` for the last completed epoch of a training.
        is_warming_up: Whether a scheduler starts the run at the rate 0, and raises it later.
    """

    def __init__(
        self,
        task: Task,
        model: Any,
        training: TrainingConfig,
        device: torch.device,
        measured: LossAndMetrics,
        *,
        is_checked: bool = True,
    ) -> None:
        model = structure.uncompiled(model)
        if is_checked:
            _check_supported(model)
        self._task, self._model, self._training, self._device, self._measured = task, model, training, device, measured
        self.logged: dict[str, float] = {}
        self._epoch = Corrections()
        self._per_batch: set[str] = set()
        self._trainer: Any = _Trainer(
            model=model, lightning_module=model, lengths={}, reads_length=False, callback_metrics={}
        )
        self._trainer.current_epoch = max(0, site.round - 1) * training.epochs if (site := current.get()) else 0
        self._num_rounds = site.num_rounds if site and site.round else 0
        if self._num_rounds:
            self._trainer.lengths["max_epochs"] = self._num_rounds * training.epochs
        self.is_warming_up = False
        self._values: dict[str, tuple[Any, int]] = {}
        self._convert, self._index, self._count = dtypes.Converter(model), 0, 1

    @contextlib.contextmanager
    def attached(self, stage: str) -> Iterator[None]:
        """Provide ``self.trainer`` and ``self.log`` from ``setup`` to ``teardown``."""
        model, self._trainer.training, self._trainer.validating = self._model, stage == "fit", stage != "fit"
        with replaced(model, _trainer=self._trainer, log=self._log):
            before = set(model.parameters())
            model.setup(stage=stage)
            if set(model.parameters()) != before:
                raise _unsupported("setup to create layers", "create all layers in __init__")
            yield
            model.teardown(stage=stage)

    def configure(self, epoch_steps: int) -> None:
        """Create the optimiser and its schedulers."""
        from fl.tasks.trainer.optimisers import Parameters  # imports torch

        model, trainer = self._model, self._trainer
        epochs = self._training.epochs * (self._num_rounds or 1)
        trainer.num_training_batches, trainer.lr_scheduler_configs = epoch_steps, []
        trainer.lengths = {"max_epochs": epochs, "estimated_stepping_batches": epochs * epoch_steps}
        if has_own_optimiser(self._task, model):
            self._optimiser, trainer.lr_scheduler_configs = _parse(model.configure_optimizers())
        else:
            self._optimiser = self._task.optimiser(Parameters(model), self._training)
        if not (self._num_rounds or trainer.reads_length):
            trainer.lengths = {}
        trainer.optimizers = [self._optimiser]

    @contextlib.contextmanager
    def fitting(self, lengths: list[int]) -> Iterator[None]:
        """Enclose the calls of ``train``, for epochs with these numbers of batches."""
        self._lengths, epoch_steps = iter(lengths), max(lengths)
        model, trainer, training = self._model, self._trainer, self._training
        if unused := [method for method in _UNUSED if defines(model, method)]:
            _warn(f"the task provides data and checkpoints, so these methods are not called: {', '.join(unused)}")
        for key in _OPTIMISER_KEYS if has_own_optimiser(self._task, model) else ():
            if getattr(training, key) != getattr(TrainingConfig(), key):
                _warn(f"the run's {key} has no effect, because configure_optimizers provides the optimiser")
        with self.attached("fit"), replaced(model, optimizers=lambda *_, **__: self._optimiser):
            self.configure(epoch_steps)
            restarts = trainer.reads_length and not self._num_rounds
            if restarts:
                _warn("configure_optimizers reads a length from self.trainer, so its schedule restarts in each round")
                trainer.current_epoch = 0
            trainer.global_step = trainer.current_epoch * epoch_steps
            with warnings.catch_warnings(action="ignore"):  # of a scheduler's step before the optimiser's
                for step in range(trainer.global_step if trainer.lr_scheduler_configs else 0):
                    self._schedule(*divmod(step, epoch_steps))
            if trainer.lr_scheduler_configs and not (restarts or trainer.global_step):
                self.is_warming_up = not any(group["lr"] for group in self._optimiser.param_groups)
            model.on_fit_start()
            model.on_train_start()
            trainable_before = trainable(model).keys()
            yield
            switched = trainable_before ^ trainable(model).keys()
            if switched and any(map(_tests_one_epoch, own_methods(model).values())):
                _warn(
                    f"the LightningModule freezes or unfreezes {min(switched)} in one epoch, which lasts only for that "
                    "round; call requires_grad_(self.current_epoch >= first_epoch) in every epoch"
                )
            model.on_train_end()
            model.on_fit_end()

    def train(self, batch: Any, correct_gradients: Callable[[], None], *, measure: bool) -> None:
        """Take one optimiser step, with the hooks of an epoch around its first and last batch."""
        model, trainer, optimiser, index = self._model, self._trainer, self._optimiser, self._index
        if not index:
            trainer.num_training_batches = next(self._lengths)
            model.on_train_epoch_start()
        trainer.is_last_batch = index + 1 == trainer.num_training_batches
        batch = self._transfer(batch)
        if model.on_train_batch_start(batch, index) == -1 or trainer.should_stop:
            raise _unsupported("early stopping (should_stop, or -1 from a hook)", _STOP_HINT)

        def differentiate() -> Any:
            loss = self._loss(self._training_loss, batch)
            model.on_before_zero_grad(optimiser)
            model.optimizer_zero_grad(trainer.current_epoch, index, optimiser)
            if loss is not None:
                model.on_before_backward(loss)
                model.backward(loss)
                model.on_after_backward()
            return loss

        def closure() -> Any:
            loss = self._convert.attempt(differentiate)
            model.on_before_optimizer_step(optimiser)
            if loss is not None:
                correct_gradients()
                self._measured.record([self._measured.measure(self._count)] if measure else [])
            return loss

        if hasattr(optimiser, "param_groups") or defines(model, "optimizer_step"):
            model.optimizer_step(trainer.current_epoch, index, optimiser, closure)
        else:  # the built-in optimisers take no closure
            closure()
            optimiser.step()
        trainer.global_step += 1
        self._schedule(trainer.current_epoch, index)
        model.on_train_batch_end(batches.detached(self._outputs), batch, index)
        self._index += 1
        if trainer.is_last_batch:
            self._end_epoch(model.on_train_epoch_end)
            trainer.current_epoch += 1

    def validate(self, loader: Iterator[Any]) -> None:
        """Measure all batches. Call this inside ``attached``."""
        model = self._model
        model.on_validation_model_eval()
        model.on_validation_start()
        model.on_validation_epoch_start()
        for batch in map(self._transfer, loader):
            model.on_validation_batch_start(batch, self._index)
            if self._convert.attempt(functools.partial(self._loss, self._validation_loss, batch)) is not None:
                self._measured.record([self._measured.measure(self._count)])
            model.on_validation_batch_end(self._outputs, batch, self._index)
            self._index += 1
        self._end_epoch(model.on_validation_epoch_end)
        model.on_validation_end()

    def evaluation(self, batch: Any) -> Corrections:
        """Return what ``validate`` has logged. One of its batches shows whether a score of overlap is a mean."""
        of_batches = set(self._epoch.of_batches)
        if doubtful := {name for name in self._per_batch - of_batches if _OVERLAP.search(name)}:
            of_batches |= self._not_means(doubtful, batch)
        for name in sorted(of_batches.difference(self._training.metrics or ())):
            _warn(
                f"the logged {name} is not reported, because it would be a mean of batches; "
                f"log a torchmetrics.Metric, or {POOLING_HINT}"
            )
        return dataclasses.replace(self._epoch, of_batches=sorted(of_batches))

    def _not_means(self, names: Collection[str], batch: Any) -> set[str]:
        """Return the logged values that differ between a batch and the mean of its halves."""

        def logged(start: int, stop: int) -> dict[str, float]:
            self._values = {}
            self.loss_of(batches.slice_batch(batch, start, stop))
            return {name: float(total / count) for name, (total, count) in self._values.items() if name in names}

        size = batches.size(batch)
        middle = size // 2
        if not middle:
            return set()
        with (
            contextlib.suppress(Exception),
            self.attached("validate"),
        ):  # a step that needs its batch may raise anything
            whole = logged(0, size)
            apart = weighted_mean([(middle, logged(0, middle)), (size - middle, logged(middle, size))])
            return {name for name in names if abs(whole[name] - apart[name]) > 1e-4}
        return set(names)

    def loss_of(self, batch: Any) -> Any:
        """Return the validation loss of a batch."""
        return self._loss(self._validation_loss, self._transfer(batch))

    def _transfer(self, batch: Any) -> Any:
        model, self._count = self._model, batches.size(batch)
        batch = model.on_before_batch_transfer(batch_keys.for_step(self._task, *batch), 0)
        if defines(model, "transfer_batch_to_device"):
            return model.on_after_batch_transfer(model.transfer_batch_to_device(batch, self._device, 0), 0)
        return model.on_after_batch_transfer(batches.to(batch, self._device), 0)

    def _loss(self, step: Callable[[Any], Any], batch: Any) -> Any:
        batch = self._convert(batch)
        try:
            return self._measured.loss(batch_keys.from_step(self._task, batch), compute=lambda: step(batch))
        except _SkippedError:
            return None

    def _training_loss(self, batch: Any) -> Any:
        outputs = call_step(self._model.training_step, batch, self._index)
        self._outputs = outputs if outputs is None or isinstance(outputs, Mapping) else {"loss": outputs}
        if self._outputs is None:
            raise _SkippedError
        if not hasattr(self._outputs.get("loss"), "backward"):
            raise TaskError("training_step returned no loss", hint='return a tensor, or {"loss": loss}', public=True)
        return self._outputs["loss"]

    def _validation_loss(self, batch: Any) -> Any:
        """Return the loss that ``validation_step`` logs or returns, or else that of ``training_step``."""
        self._logged_loss = None
        self._outputs = call_step(self._model.validation_step, batch, self._index)
        loss = loss_in(self._outputs) if self._logged_loss is None else self._logged_loss
        if loss is None and not self._model.automatic_optimization:  # its training_step would change the model
            if not defines(self._model, "validation_step"):
                raise _unsupported("manual optimisation without a validation_step", "add one")
            raise _SkippedError
        if loss is None and (loss := step_loss(self._model, batch, self._index)) is None:
            raise _SkippedError
        return loss

    def _schedule(self, epoch: int, index: int) -> None:
        done = {"step": index + 1} | ({"epoch": epoch + 1} if index + 1 == self._trainer.num_training_batches else {})
        for interval, number in done.items():
            for config in self._trainer.lr_scheduler_configs:
                if config.interval == interval and number % config.frequency == 0:
                    self._model.lr_scheduler_step(config.scheduler, None)

    def _log(self, name: str, value: Any, *_: Any, reduce_fx: Any = "mean", batch_size: Any = None, **__: Any) -> None:
        import torch

        if reduce_fx not in ("mean", "avg", torch.mean):
            raise _unsupported("reduce_fx in self.log", "log a mean, because the sites' metrics are averaged")
        if isinstance(value, torch.nn.Module):  # a torchmetrics.Metric, which accumulates its own state
            self._values[name] = value, 0
            return
        value = self._trainer.callback_metrics[name] = torch.as_tensor(value).detach().float().reshape(())
        (total, count), weight = self._values.get(name, (0, 0)), batch_size or self._count
        self._values[name] = total + weight * value, count + weight
        if _VALIDATION_LOSS.fullmatch(name):
            self._logged_loss = value

    def _end_epoch(self, hook: Callable[[], None]) -> None:
        def results() -> dict[str, Any]:
            return {name: it / count if count else it.compute() for name, (it, count) in self._values.items()}

        self._trainer.callback_metrics |= results()
        per_batch = {name for name, (_, count) in self._values.items() if count}
        hook()
        values = {name: float(value) for name, value in results().items() if name != "loss"}
        not_means = {
            name for name, (metric, _) in self._values.items() if name in values and not _is_mean(name, metric)
        }
        not_means |= set(filter(_OVERLAP.search, values.keys() - per_batch))
        self._per_batch = per_batch
        self._epoch = Corrections(
            values=values, not_means=sorted(not_means - per_batch), of_batches=not_means & per_batch
        )
        self.logged = self._epoch.apply_to_training({})
        for metric, count in self._values.values():
            if not count:
                metric.reset()
        self._values, self._index = {}, 0


def _parse(returned: Any) -> tuple[Any, list[types.SimpleNamespace]]:
    """Return the optimiser and the schedulers in the result of ``configure_optimizers``."""
    from torch.optim.lr_scheduler import ReduceLROnPlateau

    def listed(value: Any) -> list[Any]:
        return list(value) if isinstance(value, list | tuple) else [] if value is None else [value]

    optimisers, schedulers, unknown = listed(returned), [], set[str]()
    if len(optimisers) == 2 and isinstance(optimisers[0], list | tuple):
        optimisers, schedulers = map(listed, optimisers)
    elif len(optimisers) == 1 and isinstance(table := optimisers[0], Mapping):
        optimisers, schedulers = listed(table.get("optimizer")), listed(table.get("lr_scheduler"))
        unknown = table.keys() - {"optimizer", "lr_scheduler", "monitor"}
    if len(optimisers) != 1:
        raise _unsupported(f"{'several optimisers' if optimisers else 'no optimiser'} in configure_optimizers")
    configs, defaults = [], {"scheduler": None, "interval": "epoch", "frequency": 1, "reduce_on_plateau": False}
    for entry in schedulers:
        config = types.SimpleNamespace(**defaults | (entry if isinstance(entry, dict) else {"scheduler": entry}))
        unknown |= vars(config).keys() - {*defaults, "monitor", "strict", "name"}
        if config.reduce_on_plateau or isinstance(config.scheduler, ReduceLROnPlateau):
            raise _unsupported(
                "ReduceLROnPlateau",
                "end configure_optimizers with `return optimizer`, or with a fixed schedule such as "
                "`return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, step_size=10, gamma=0.5)]`",
            )
        if config.interval not in ("step", "epoch"):
            raise _unsupported(f"the scheduler interval {config.interval!r}", 'use "step" or "epoch"')
        configs.append(config)
    if unknown:
        raise _unsupported(f"the key {min(unknown)!r} in configure_optimizers", "correct or remove the key")
    return optimisers[0], configs
