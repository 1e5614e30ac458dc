"""The adapter for the ``Trainer`` of Hugging Face's Transformers.

A new process resumes from a checkpoint that has only a step number, from which the library derives its epoch and its
place in it. The state replaces all else that the library would load.
"""

from __future__ import annotations

import math
import os
import sys
import tempfile
import types
from typing import Any, Callable, Iterator, Mapping

from . import api, examples, models, parts, torch_losses
from .fitting import Fit, do_nothing, patched

_COUNTERS = ("global_step", "epoch", "log_history", "best_metric", "total_flos", "num_input_tokens_seen")
_LOGGED_LOSS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos")
_TIMINGS = ("_runtime", "_per_second", "_time")


class Adapter(Fit):
    """Runs ``Trainer.train``."""

    def __init__(self, trainer: Any, options: dict[str, Any]) -> None:
        super().__init__()
        self.trainer = trainer
        self._options = options
        self._library = sys.modules["transformers"]
        args = trainer.args
        if trainer.model_init is not None:
            raise api.UsageError("model_init")
        if args.deepspeed or args.fsdp or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            raise api.UsageError("sharded")
        self.weights = api.Weights(trainer.model)
        if any(map(api.is_sharded, self.weights.arrays().values())):
            raise api.UsageError("sharded")
        if hasattr(self.weights.module, "peft_config"):
            self.optional = tuple(models.statistics_names(self.weights.module))
            self.weights.select([*api.adapter_names(self.weights.module), *self.optional])
        if hasattr(trainer.train_dataset, "__len__"):
            self.examples = len(trainer.train_dataset)
        self.max_steps = max(0, args.max_steps)
        if self.max_steps and not hasattr(trainer, "get_batch_samples"):
            raise api.UsageError("version")
        self._turn_off_checkpoints()
        args.num_train_epochs = self.total_epochs
        self._batches: Iterator[Any] | None = None
        self._used = 0
        self._loss: Any = 0.0
        self._first_step = 0

    def _turn_off_checkpoints(self) -> None:
        args = self.trainer.args
        checkpoint = self._options.pop("resume_from_checkpoint", None)
        problems = {
            "stopping": self.trainer.pop_callback(self._library.EarlyStoppingCallback),
            "best": args.load_best_model_at_end,
            "checkpoint": isinstance(checkpoint, (str, os.PathLike)),
            "batch_size": args.auto_find_batch_size,
        }
        self.problem = next((problem for problem, is_present in problems.items() if is_present), None)
        args.save_strategy = type(args.save_strategy)("no")
        args.load_best_model_at_end = False
        args.auto_find_batch_size = False
        args.ignore_data_skip = False
        args.restore_callback_states_from_checkpoint = False

    def steps_per_epoch(self) -> int:
        """Return the steps that the library counts for an epoch; for a stream, those of the whole run."""
        loader = self.loader() if self.has_started else self.trainer.get_train_dataloader()
        if not self._library.trainer_utils.has_length(loader):
            return self.max_steps
        accumulation: int = self.trainer.args.gradient_accumulation_steps
        return max(1, math.ceil(len(loader) / accumulation))

    def call(self, used_batches: int) -> None:
        self._install_gates()
        if not self.is_resumed:
            self.trainer.train(**self._options)
            return
        self._epoch_steps = self.steps_per_epoch()
        used_steps = min(used_batches // self.trainer.args.gradient_accumulation_steps, self._epoch_steps - 1)
        self._used = used_steps * self.trainer.args.gradient_accumulation_steps
        self.trainer.args.eval_on_start = False
        if self.max_steps and self._epoch_steps < self.max_steps:  # the data may have grown since the last round
            self.epoch = min(self.epoch, math.ceil(self.max_steps / self._epoch_steps) - 1)
        vars(self.trainer).update(_load_from_checkpoint=do_nothing, _load_rng_state=do_nothing, _load_scaler=do_nothing)
        sys.modules["transformers.trainer"].skip_first_batches = lambda loader, _: loader  # type: ignore[attr-defined]
        self._checkpoint = tempfile.TemporaryDirectory()
        state = self._library.TrainerState(global_step=self.epoch * self._epoch_steps + used_steps)
        state.train_batch_size = self.trainer.args.train_batch_size
        state.compute_steps(self.trainer.args, self.max_steps or self.total_epochs * self._epoch_steps)
        state.save_to_json(os.path.join(self._checkpoint.name, "trainer_state.json"))
        self.trainer.train(resume_from_checkpoint=self._checkpoint.name, **self._options)

    def _install_gates(self) -> None:
        trainer = self.trainer
        handler = trainer.callback_handler
        begin_epoch = handler.on_epoch_begin
        end_training = handler.on_train_end
        get_batches = getattr(trainer, "get_batch_samples", None)
        training_step = trainer.training_step

        def on_epoch_begin(args: Any, state: Any, control: Any, **options: Any) -> Any:
            self._batches = None
            if not self.at_epoch():
                return control
            self._used = 0
            return begin_epoch(args, state, control, **options)

        def on_train_end(*arguments: Any, **options: Any) -> None:
            end_training(*arguments, **options)
            self.at_end()

        def get_batch_samples(iterator: Iterator[Any], *arguments: Any, **options: Any) -> Any:
            assert get_batches
            self.at_step(self._used)
            if self._batches is None:
                is_unstarted = isinstance(iterator, types.GeneratorType)
                self._batches = self.position.open(lambda: iterator if is_unstarted else iter(self.loader()))
            fetched = get_batches(self._batches, *arguments, **options)
            self._used += len(fetched[0])
            return fetched

        def summed_step(*arguments: Any, **options: Any) -> Any:
            loss = training_step(*arguments, **options)
            self._loss += loss.detach().float()
            return loss

        vars(handler).update(on_epoch_begin=on_epoch_begin, on_train_end=on_train_end)
        vars(trainer).update(get_batch_samples=get_batch_samples, training_step=summed_step)

    def after_restoring(self) -> None:
        self._checkpoint.cleanup()
        self._first_step = self.steps()
        if not self.max_steps:  # the data may have changed since the last round
            self.trainer.state.max_steps = self.steps() + (self.total_epochs - self.epoch) * self._epoch_steps

    def steps(self) -> int:
        return int(self.trainer.state.global_step)

    def loader(self) -> Any:
        return self.trainer.callback_handler.train_dataloader

    def steppers(self) -> list[Any]:
        optimiser = self.trainer.optimizer
        while "accelerate" in api.packages_of(optimiser):
            optimiser = optimiser.optimizer
        steppers = [optimiser, self.trainer.lr_scheduler, self.trainer.accelerator.scaler]
        return [stepper for stepper in steppers if stepper is not None]

    def roots(self) -> dict[str, Any]:
        trainer = self.trainer
        callbacks = [
            it for it in trainer.callback_handler.callbacks if not type(it).__module__.startswith("transformers.")
        ]
        bases = type(trainer).__mro__
        subclasses = [base for base in bases if not base.__module__.startswith(("transformers.", "builtins"))]
        methods = [method for base in subclasses for method in parts.methods_of(base)]
        return {
            "counters": parts.View(trainer.state, _COUNTERS),
            "arguments": parts.View(
                trainer.args, [name for name, it in vars(trainer.args).items() if parts.is_count(it)]
            ),
            **{f"callback {index}": parts.View(callback) for index, callback in enumerate(callbacks)},
            "trainer's own": parts.View(trainer, {*_LOGGED_LOSS, *parts.assigned_by(methods)}),
            "methods": (*methods, trainer.compute_metrics, getattr(trainer, "compute_loss_func", None)),
        }

    def opaque(self) -> dict[str, Any]:
        names = ("args", "state", "control", "accelerator", "callback_handler", "processing_class", "data_collator")
        opaque = {f"trainer.{name}": getattr(self.trainer, name, None) for name in names}
        opaque.update({name: getattr(self.trainer, name) for name in ("train_dataset", "eval_dataset")})
        if "accelerate" in api.packages_of(self.trainer.optimizer):
            opaque["trainer.optimizer"] = self.trainer.optimizer
        return {"trainer": self.trainer, **opaque}

    def training_metrics(self) -> dict[str, Any]:
        loss = self._loss / max(1, self.steps() - self._first_step)
        self._loss = 0.0
        self._first_step = self.steps()
        return {"loss": loss}

    def evaluation(self) -> Callable[[], Mapping[str, Any]] | None:
        if isinstance(self.trainer.eval_dataset, dict):
            raise api.UsageError("validation")
        return None if self.trainer.eval_dataset is None else self._evaluate

    def _evaluate(self) -> Mapping[str, Any]:
        trainer = self.trainer
        predict = trainer.prediction_step
        splitter = examples.Splitter()
        found: list[examples.Example] = []

        def prediction_step(
            model: Any, inputs: Any, prediction_loss_only: bool, *arguments: Any, **options: Any
        ) -> Any:
            size = examples.size_of(inputs) or trainer.args.eval_batch_size

            def loss_alone(index: int) -> float:
                example = examples.part_of(inputs, index, index + 1, size)
                return float(predict(model, example, True, *arguments, **options)[0])

            with torch_losses.Recorder(size) as recorder:
                loss, logits, labels = predict(model, dict(inputs), False, *arguments, **options)
            candidates = recorder.splits or _unsplit(logits, labels, size)
            counts = examples.token_counts(inputs.get("labels"), size)
            batch = splitter.split(size, None if loss is None else float(loss), candidates, loss_alone, counts)
            if trainer.args.world_size > 1:
                batch = trainer.accelerator.gather_for_metrics(batch, use_gather_object=True)
            found.extend(batch)
            return (loss, None, None) if prediction_loss_only else (loss, logits, labels)

        # In training, the library does not cast the model for bf16_full_eval.
        own = patched(trainer, prediction_step=prediction_step, log=do_nothing, is_in_train=True)
        local_loss = patched(trainer.args, average_tokens_across_devices=False)
        with own, local_loss, patched(trainer.callback_handler, callbacks=[]):
            measured = trainer.evaluate(metric_key_prefix="eval")
        names = [name for name in measured if name.startswith("eval_") and not name.endswith(_TIMINGS)]
        return examples.result_of(found, {name[len("eval_") :]: measured[name] for name in names})


def _unsplit(logits: Any, labels: Any, size: int) -> list[examples.Split]:
    """Return the outputs of a classifier whose loss is none of torch's, such as one with label smoothing."""
    if not (api.is_tensor(logits) and api.is_tensor(labels)) or labels.is_floating_point() or logits.ndim != 2:
        return []
    outputs = examples.outputs_of("logits", logits, labels, size)
    return [examples.Split.unknown(size, outputs)] if outputs else []
