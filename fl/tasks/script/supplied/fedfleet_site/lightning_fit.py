"""The adapter for Lightning's ``Trainer``.

Lightning's own resumption guesses from its counters where a checkpoint was taken. Here that is known, so a new process
starts like any other, and then gets the counters.
"""

from __future__ import annotations

import importlib
import math
import os
import sys
from typing import Any, Callable, Iterator, Mapping

from . import api, examples, parts
from .fitting import Fit, do_nothing, length_of, patched
from .lightning_validation import Validation, count_batches

_OUTPUT_CALLBACKS = ("ProgressBar", "ModelSummary", "LearningRateMonitor", "DeviceStatsMonitor", "ThroughputMonitor")


class Adapter(Fit):
    """Runs ``Trainer.fit``."""

    def __init__(self, trainer: Any, options: dict[str, Any]) -> None:
        super().__init__()
        self.trainer = trainer
        self._options = options
        self._package = "lightning.pytorch" if "lightning" in api.packages_of(trainer) else "pytorch_lightning"
        self._library = sys.modules[self._package]
        self._loop = trainer.fit_loop
        self._module = getattr(options["model"], "_orig_mod", options["model"])
        self._check_strategy()
        self._set_up()
        self.weights = api.Weights(self._module)
        training = self._loop._data_source.dataloader()
        self.examples = length_of(training)
        self._set_limits(training)
        self._loss: Any = 0.0
        self._trained = 0

    def _check_strategy(self) -> None:
        strategies = self._library.strategies
        if not hasattr(self._loop, "setup_data"):
            raise api.UsageError("version")
        is_whole = isinstance(self.trainer.strategy, (strategies.SingleDeviceStrategy, strategies.DDPStrategy))
        if not is_whole or isinstance(self.trainer.strategy, strategies.DeepSpeedStrategy):
            raise api.UsageError("sharded")
        if self.trainer.num_devices * self.trainer.num_nodes > 1 and "WORLD_SIZE" not in os.environ:
            raise api.UsageError("devices")

    def _set_up(self) -> None:
        """Do the steps of ``fit`` that build the model and the data, which the site needs earlier. Each runs once."""
        trainer = self.trainer
        if isinstance(self._options.get("train_dataloaders"), self._library.LightningDataModule):
            self._options["datamodule"] = self._options.pop("train_dataloaders")
        data = {name: self._options.get(name) for name in ("train_dataloaders", "val_dataloaders", "datamodule")}
        trainer.state.fn = self._library.trainer.states.TrainerFn.FITTING
        trainer._data_connector.attach_data(self._module, **data)
        trainer.strategy.connect(self._module)
        trainer._callback_connector._attach_model_callbacks()
        self._turn_off_checkpoints()
        trainer.strategy.setup_environment()
        trainer._data_connector.prepare_data()
        hooks = importlib.import_module(f"{self._package}.trainer.call")
        for name in ("_call_setup_hook", "_call_configure_model"):
            getattr(hooks, name, do_nothing)(trainer)  # the second is from Lightning 2.1
            setattr(hooks, name, do_nothing)
        trainer._callback_connector._attach_model_callbacks = do_nothing
        trainer._data_connector.prepare_data = do_nothing
        trainer.precision_plugin.convert_module(self._module).to(trainer.strategy.root_device)

    def _turn_off_checkpoints(self) -> None:
        callbacks = self._library.callbacks
        stopping = (callbacks.EarlyStopping, callbacks.Timer)
        checkpoint = self._options.pop("ckpt_path", None)
        if any(
            isinstance(it, callbacks.EarlyStopping) or getattr(it, "_duration", None) for it in self.trainer.callbacks
        ):
            self.problem = "stopping"
        elif checkpoint and os.path.exists(checkpoint):
            self.problem = "checkpoint"
        unused = (callbacks.Checkpoint, *stopping)
        self.trainer.callbacks = [it for it in self.trainer.callbacks if not isinstance(it, unused)]

    def _set_limits(self, training: Any) -> None:
        """Let ``max_steps`` measure the run, unless the run's epochs end before it."""
        trainer = self.trainer
        self.max_steps = max(0, trainer.max_steps)
        if self.max_steps and trainer.max_epochs not in (None, -1):
            batches = count_batches(training, trainer.limit_train_batches) / trainer.world_size
            if batches == math.inf:
                self.problem = self.problem or "limits"
            elif self.max_steps > self.total_epochs * math.ceil(batches / trainer.accumulate_grad_batches):
                self.max_steps = 0
        self._loop.max_epochs = -1 if self.max_steps else self.total_epochs
        self._loop.min_epochs = None

    def call(self, used_batches: int) -> None:
        if self.is_resumed:
            self.trainer.num_sanity_val_steps = 0
        self._install_gates()
        self._watch_fetches()
        self.trainer.fit(**self._options)

    def _install_gates(self) -> None:
        loop = self._loop
        epoch_loop = loop.epoch_loop
        begin_epoch = loop.on_advance_start
        end_training = loop.on_run_end
        advance = epoch_loop.advance
        training_step = self.trainer.strategy.training_step

        def on_advance_start() -> None:
            is_first = not self.has_started
            if self.at_epoch():
                begin_epoch()
            else:
                self._continue_epoch()
            if is_first and self.is_resumed and not self.trainer.current_epoch:  # later epochs start their data anyway
                iter(loop._data_fetcher)

        def on_run_end() -> None:
            end_training()
            self.at_end()

        def next_batch(*arguments: Any) -> None:
            self.at_step(epoch_loop.batch_progress.current.ready)
            advance(*arguments)

        def summed_step(batch: Any, *arguments: Any, **options: Any) -> Any:
            output = training_step(batch, *arguments, **options)
            loss: Any = output.get("loss") if isinstance(output, Mapping) else output
            if api.is_tensor(loss):
                size = examples.size_of(batch) or 1
                self._loss += size * loss.detach().float().mean()
                self._trained += size
            return output

        vars(loop).update(on_advance_start=on_advance_start, on_run_end=on_run_end)
        vars(epoch_loop).update(advance=next_batch)
        vars(self.trainer.strategy).update(training_step=summed_step)

    def _continue_epoch(self) -> None:
        epoch_loop = self._loop.epoch_loop
        for loader in self.loader():
            sys.modules[type(self._loop).__module__]._set_sampler_epoch(loader, self.trainer.current_epoch)
        epoch_loop.reset = lambda: vars(epoch_loop).pop("reset")  # once, so that the counters stay

    def _watch_fetches(self) -> None:
        fetcher_class = importlib.import_module(f"{self._package}.loops.fetchers")._DataFetcher
        start = fetcher_class.__iter__

        def start_pass(fetcher: Any) -> Any:
            if fetcher is not self._loop._data_fetcher:
                return start(fetcher)
            self.position.watch(self.loader())
            if self.is_resumed and not self.has_started:  # the library only asks for the length yet
                start(fetcher).iterator = iter(())
            else:
                fetcher.iterator = self.position.open(lambda: start(fetcher).iterator)
            return fetcher

        fetcher_class.__iter__ = start_pass

    def after_restoring(self) -> None:
        """Build the loader again as in the epoch that last did so, for ``reload_dataloaders_every_n_epochs``."""
        epoch = self._loop._last_train_dl_reload_epoch
        if epoch > 0:
            self._loop._last_train_dl_reload_epoch = -math.inf
            with patched(self._loop.epoch_progress.current, processed=epoch):
                self._loop.setup_data()

    def steps(self) -> int:
        return int(self.trainer.global_step)

    def loader(self) -> Any:
        return self._loop._combined_loader.flattened

    def steppers(self) -> list[Any]:
        return [*self.trainer.optimizers, *(config.scheduler for config in self.trainer.lr_scheduler_configs)]

    def counters(self, loop: Any = None, prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yield the trackers of progress, by their names in the state of the loops."""
        for name, value in vars(loop or self._loop).items():
            if name.endswith("progress"):
                yield f"{prefix}{name}", value
            elif isinstance(value, self._library.loops._Loop):
                yield from self.counters(value, f"{prefix}{name}.")

    def roots(self) -> dict[str, Any]:
        trainer = self.trainer
        epoch_loop = self._loop.epoch_loop
        callbacks = [it for it in trainer.callbacks if not parts.has_base(it, _OUTPUT_CALLBACKS)]
        datamodule = trainer.datamodule
        roots = {
            **dict(self.counters()),
            **{f"callback {index}": parts.View(callback) for index, callback in enumerate(callbacks)},
            "schedulers": trainer.lr_scheduler_configs,
            "optimisers": trainer.optimizers,
            "precision": trainer.precision_plugin,
            "accumulation": parts.View(trainer, ["accumulate_grad_batches"]),
            "logged steps": parts.View(epoch_loop, ["_batches_that_stepped"]),
            "reloading": parts.View(self._loop, ["_last_train_dl_reload_epoch"]),
            "epoch's metrics": epoch_loop._results,
            "logging": parts.View(trainer._logger_connector, ["_first_loop_iter", "_current_fx"]),
            "monitored metrics": trainer._logger_connector._callback_metrics,
        }
        if datamodule:
            numbers = [name for name, value in vars(datamodule).items() if parts.is_count(value)]
            roots.update({"data's numbers": parts.View(datamodule, numbers), "data": datamodule})
        return roots

    def opaque(self) -> dict[str, Any]:
        callbacks = [it for it in self.trainer.callbacks if parts.has_base(it, _OUTPUT_CALLBACKS)]
        outputs = [*self.trainer.loggers, *callbacks]
        named = {f"output {index}": output for index, output in enumerate(outputs)}
        return {"trainer": self.trainer, "strategy": self.trainer.strategy, **named}

    def training_metrics(self) -> dict[str, Any]:
        metrics = {"loss": self._loss / self._trained} if self._trained else {}
        self._loss = 0.0
        self._trained = 0
        return metrics

    def evaluation(self) -> Callable[[], Mapping[str, Any]] | None:
        source = self._loop.epoch_loop.val_loop._data_source
        has_step = self._library.utilities.model_helpers.is_overridden("validation_step", self._module)
        if not (has_step and source.is_defined() and self.trainer.limit_val_batches):
            return None
        loader = source.dataloader()
        if isinstance(loader, (list, tuple)) and len(loader) == 1 and hasattr(loader[0], "batch_sampler"):
            loader = loader[0]
        if isinstance(loader, (list, tuple, dict)):
            raise api.UsageError("validation")
        return lambda: Validation(self.trainer, self.weights).run(loader)
