"""The trainer of a script: turns each request into an order for the script's process, and validates the result."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from fl.arrays import F32, Arrays, Layout
from fl.data import data_warnings
from fl.errors import TaskError
from fl.seeding import SecretSeed
from fl.system._file_errors import writing
from fl.tasks._script import command, evaluation, gpu, kept
from fl.tasks._script.messages import Array, Message, malformed
from fl.tasks._script.process import Description, ScriptProcess
from fl.tasks.interface._results import EvaluationResult, LoopReport, TrainResult
from fl.tasks.interface._trainer import Feature, Obstacle, Trainer, Work
from fl.tasks.interface.site import Site, current_site
from fl.tasks.interface.state import UnavailableState
from fl.tasks.interface.training import TrainingConfig

STATE = "fedfleet.script"
"""The name of the objects in ``keep`` in the site's state."""

TRAINED = ".fedfleet-trained"
"""Marks a directory in which the script may have saved a trained model."""

LACKS_KEEP = "the script's optimiser or scheduler carries values between rounds, which a new process would lose"
STALE_RATE = 'the script reads setting("learning_rate") only before its loop, so it does not follow training.schedule'
CONVERGED = (
    "the script's loop has stopped changing the model; unless it has converged, it changes a copy of the model's arrays"
)
CHANGED_COUNTER = "the script's training changes an integer or Boolean buffer, which the run's model would lack"
NO_EVALUATION = "the script has no evaluation, so the run has no metrics; pass evaluate= to rounds"

_DEVICES = ("cpu", "cuda", "xpu", "mps")
_BATCH_STATISTICS = ("running_mean", "moving_mean")
"""The names in torch and in Keras."""


class ScriptTrainer(Trainer):
    """Trains and evaluates through ``fedfleet_script.rounds``."""

    features = frozenset({Feature.POOLED_METRICS, Feature.SITE_PRIVACY})
    task: command.LocatedScript

    def obstacle(self, feature: Feature) -> Obstacle | None:
        if feature is Feature.DATA_PARALLEL:
            return Obstacle("the run file does not set task.torchrun")
        return super().obstacle(feature)

    @property
    def starts_own_ranks(self) -> bool:
        return self.task.torchrun

    def request(self) -> contextlib.AbstractContextManager[None]:
        return kept.for_one_request(self.task.project)

    def restart(self) -> None:
        place = kept.place_of(self.task.project)
        place.processes.end(place.directory)

    def stated_count(self, site: Site) -> int:
        with self._script(site) as script:
            return script.description.examples

    def stated_classes(self, site: Site, training: TrainingConfig) -> int:
        with self._script(site) as script:
            if not script.description.has_evaluate:
                return 0
            shapes = script.description.shapes
            own_model = _weights(script.ask(Message({"kind": "weights"})), shapes)
            header = {"kind": "evaluate", "settings": command.settings_of(training, site)}
            return evaluation.num_classes(script.ask(_order(header, own_model, shapes, None)))

    def initial_arrays(self, seed: int, *, with_frozen: bool) -> dict[str, F32]:
        site = current_site()
        if any((directory / TRAINED).exists() for directory in self._directories(site)):
            # The script may resume from its checkpoint, and the run would then start from a trained model.
            problem = "the script has already trained here, so its model may no longer be the initial one"
            raise TaskError(problem, hint="start a new run, or set run.initial_model", public=True)
        with self._script(site, is_new=True) as script:
            weights = _weights(script.ask(Message({"kind": "weights"})), script.description.shapes)
        for name, array in weights.items():
            if not np.isfinite(array).all():
                hint = "do not share a constant such as a mask: register it with persistent=False"
                raise TaskError(f"the script's {name} starts with NaN or infinity", hint=hint, public=True)
        return weights

    def buffer_names(self, seed: int) -> list[str]:
        with self._script(current_site()) as script:
            return list(script.description.buffers)

    def private_names(self, site: Site, arrays: Arrays | None = None) -> tuple[str, ...]:
        with self._script(site) as script:
            description = script.description
        _check_private(description)
        if arrays is None:
            return description.trained
        _check_shapes(dict(Layout.of(arrays).entries), description.shapes)
        if description.has_keep:
            data_warnings.warn(data_warnings._RESTARTS_KEEP, public=data_warnings._RESTARTS_KEEP)
        trained = set(description.trained)
        return tuple(name for name in arrays if name in trained)

    def train(self, work: Work) -> TrainResult:
        site = work.site
        began = time.monotonic()
        with self._script(site) as script:
            description = script.description
            needs_state = description.has_keep and not work.is_private
            has_state = needs_state or not isinstance(site.state, UnavailableState)
            header = {
                "kind": "train",
                "settings": command.settings_of(work.training, site, number=site.round, seed=work.seed),
                "secret": work.seed.key.hex() if isinstance(work.seed, SecretSeed) else "",
                "earlier_epochs": max(0, site.round - 1) * work.training.epochs,
                "asks_gpu": gpu.is_expected(work.training),
            }
            order = _order(header, work.arrays, description.shapes, site.state.get(STATE) if has_state else None)
            for directory in self._directories(site):
                with writing(directory / TRAINED):
                    (directory / TRAINED).touch()
            ordered = time.monotonic()
            result = script.ask(order)
            trained = _weights(result, description.shapes)
            metrics = evaluation.metrics_of(result)
        gpu.check(work.training, result)
        if not all(type(value) is float for value in metrics.values()):
            raise malformed()
        if result.header.get("has_changed_counter"):
            _report_counter(site)
        if has_state:
            site.state.put(STATE, result.below("state"))
        for name, array in trained.items():
            np.subtract(array, work.arrays[name], out=array)
        if work.is_private and any(trained[name].any() for name in trained.keys() - set(description.trained)):
            hint = "make it a parameter, or register it with persistent=False"
            raise TaskError("the script changes a buffer or a frozen tensor, which [privacy] leaves out", hint=hint)
        is_zero = not any(trained[name].any() for name in description.trained or trained)
        has_written = result.header.get("has_written")  # unknown for a model that does not count its writes
        may_be_right = has_written or (has_written is None and site.round > 1) or not work.training.learning_rate
        if result.header.get("lacks_keep") and not work.is_private:
            data_warnings.refuse(LACKS_KEEP, public=LACKS_KEEP, hint="pass keep=[optimiser, scheduler] to rounds")
        if result.header.get("has_stale_rate"):
            data_warnings.refuse(STALE_RATE, public=STALE_RATE, hint="read it in each epoch", key="training.schedule")
        if is_zero and site.round > 1 and has_written is None and not work.is_private:
            data_warnings.warn(CONVERGED, public=CONVERGED)
        ended = time.monotonic()
        report = LoopReport(
            device=next((device for device in _DEVICES if device == result.header.get("device")), "cpu"),
            precision="float32",
            micro_batch_size=work.training.batch_size,
            out_of_memory=0,
            peak_memory_bytes=int(_amount(result, "peak_memory_bytes")),
            samples_per_s=round(description.examples * work.training.epochs / (ended - ordered), 3),
            wall_s=round(ended - began, 6),
            energy_j=None,
            cpu_s=_amount(result, "cpu_s"),
        )
        return TrainResult(trained, description.examples, metrics, report, is_idle=is_zero and not may_be_right)

    def evaluate(self, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
        with self._script(site) as script:
            if not script.description.has_evaluate:
                data_warnings.warn(NO_EVALUATION, public=NO_EVALUATION)
                return EvaluationResult(0, {})
            state = None if isinstance(site.state, UnavailableState) else site.state.get(STATE)
            header = {
                "kind": "evaluate",
                "settings": command.settings_of(training, site, number=site.round),
                "asks_gpu": gpu.is_expected(training),
            }
            result = script.ask(_order(header, arrays, script.description.shapes, state))
        gpu.check(training, result)
        return evaluation.result_of(result, training.metrics or ())

    @contextlib.contextmanager
    def _script(self, site: Site, *, is_new: bool = False) -> Iterator[ScriptProcess]:
        place = kept.place_of(self.task.project)
        launch = command.launch_of(self.task.command, self.task.file, place.directory, site)
        with place.processes.lending(launch, place, site.data_dir, is_new=is_new) as script:
            yield script

    def _directories(self, site: Site) -> list[Path]:
        """Return the directories in which the script's files outlast its process."""
        directory = kept.place_of(self.task.project).directory
        return [directory, site.work_dir.parent] if site.work_dir else [directory]


def _report_counter(site: Site) -> None:
    """Refuse a run that begins so. Sharing is no option, because a script may fill such a buffer from its records."""
    hint = "make it a floating-point buffer, or register it with persistent=False if the outputs do not depend on it"
    if site.round <= 1:
        data_warnings.refuse(CHANGED_COUNTER, public=CHANGED_COUNTER, hint=hint)
    else:
        data_warnings.warn(f"{CHANGED_COUNTER}; {hint}", public=f"{CHANGED_COUNTER}; {hint}")


def _order(
    header: Mapping[str, object],
    model: Arrays,
    shapes: Mapping[str, tuple[int, ...]],
    state: Mapping[str, Array] | None,
) -> Message:
    """Return an order with the global model, which must have the script's own tensors."""
    _check_shapes(dict(Layout.of(model).entries), shapes)
    arrays: dict[str, Array] = {f"model/{name}": np.asarray(model[name], np.float32) for name in model}
    arrays |= {f"state/{name}": array for name, array in (state or {}).items()}
    return Message(header, arrays)


def _check_shapes(expected: Mapping[str, tuple[int, ...]], own: Mapping[str, tuple[int, ...]]) -> None:
    """Raise a ``TaskError`` for a difference. Only the run's names and shapes leave, since others come from data."""
    if expected == own:
        return
    name = next(name for name in (*expected, *own) if expected.get(name) != own.get(name))
    if name not in own:
        difference = detail = f"it lacks {name}"
    elif name not in expected:
        difference = "it has an additional tensor"
        detail = f"{difference}, {name}"
    else:
        difference = f"its {name} does not have the shape {list(expected[name])}"
        detail = f"{difference}, but {list(own[name])}"
    problem = "the script's model differs from the run's"
    hint = "its tensors must not depend on a site's data; pass a size, such as the classes, as an argument"
    raise TaskError(f"{problem}: {detail}", hint=hint, public=f"{problem}: {difference}; {hint}")


def _check_private(description: Description) -> None:
    if any(name.endswith(_BATCH_STATISTICS) for name in description.shapes):
        hint = "use group normalisation; if those layers are frozen, pass rounds a dictionary of the trained parameters"
        raise TaskError("the script's model keeps batch statistics, which noise would spoil", hint=hint, public=True)
    if not description.trained:
        raise TaskError("the script's model has no trainable tensor", hint="unfreeze a layer", public=True)


def _weights(result: Message, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, F32]:
    weights = result.below("model")
    if any(array.dtype != np.float32 for array in weights.values()):
        raise malformed()
    if {name: array.shape for name, array in weights.items()} != shapes:
        hint = "build the whole model before the loop"
        raise TaskError("the script has added, removed or resized a tensor inside its loop", hint=hint, public=True)
    return weights


def _amount(result: Message, name: str) -> float:
    value = result.header.get(name)
    if not isinstance(value, int | float) or not 0 <= value < 2**63 or not math.isfinite(value):
        raise malformed()
    return float(value)
