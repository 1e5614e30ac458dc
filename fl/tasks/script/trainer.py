"""The trainer of a script: turns each request into an order for the script's process, and validates the result."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import numpy as np

from fl.arrays import F32, Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.system.files.file_errors import writing
from fl.tasks.interface.results import EvaluationResult, LoopReport, TrainResult
from fl.tasks.interface.site import Site, current_site
from fl.tasks.interface.trainer import Feature, Obstacle, Trainer, Work
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.script import command, evaluation, gpu, loaded_script, orders, states
from fl.tasks.script.messages import Message, malformed
from fl.tasks.script.pooled_calls import WaitingCall
from fl.tasks.script.process import Description, ScriptProcess, StartAgainError, invalid_count

TRAINED = ".fedfleet-trained"
"""Marks a directory in which the script may have saved a trained model."""

LACKS_KEEP = "the script's optimiser or scheduler carries values between rounds, which a new process would lose"
LOST_POSITION = "the script reads from an iterator that outlasts a round, which a new process would start again"
STALE_RATE = 'the script reads setting("learning_rate") only before its loop, so it does not follow training.schedule'
CONVERGED = (
    "the script's loop has stopped changing the model; unless it has converged, it changes a copy of the model's arrays"
)
CHANGED_COUNTER = "the script's training changes an integer or Boolean buffer, which the run's model would lack"
NO_EVALUATION = "the script has no evaluation, so the run has no metrics; pass evaluate= to rounds"
NO_TEST = "the script has no test, so the final figures omit this site; pass test= to rounds"

_DEVICES = ("cpu", "cuda", "xpu", "mps")
_BATCH_STATISTICS = ("running_mean", "moving_mean")
"""The names in torch and in Keras."""
_MAX_STARTS = 12
"""For one order: a process with another state, those that find out about copies and large containers, and the last."""

_T = TypeVar("_T")


class ScriptTrainer(Trainer):
    """Trains and evaluates through ``fedfleet_script.rounds``."""

    features = frozenset({Feature.POOLED_METRICS, Feature.PROXIMAL_TERM, Feature.SITE_PRIVACY})
    task: command.LocatedScript

    def obstacle(self, feature: Feature) -> Obstacle | None:
        if feature is Feature.DATA_PARALLEL:
            return Obstacle("the run file does not set task.torchrun")
        return super().obstacle(feature)

    @property
    def starts_own_ranks(self) -> bool:
        return self.task.torchrun

    def request(self) -> contextlib.AbstractContextManager[None]:
        return loaded_script.for_one_request(self.task.project)

    def restart(self) -> None:
        place = loaded_script.place_of(self.task.project)
        place.processes.end(place.directory)

    def stated_count(self, site: Site) -> int:
        with self._script(site) as script:
            return script.description.examples

    def waiting_call(self, site: Site) -> WaitingCall | None:
        """Run the script up to its first call of ``pooled`` without values, or else up to its loop."""
        with self._script(site, may_pause=True) as script:
            return script.calls.waiting

    def stated_classes(self, site: Site, training: TrainingConfig) -> int:
        with self._script(site) as script:
            if not (script.description.has_evaluate or script.description.has_test):
                return 0
            is_test = script.description.has_test and (site._only_tests or not script.description.has_evaluate)
            shapes = script.description.shapes
            own_model = orders.weights_of(script.ask(Message({"kind": "weights"}))[0], shapes)
        header = {"kind": "evaluate", "settings": command.settings_of(training, site), "is_test": is_test}
        result = self._with_script(site, lambda script, _: orders.evaluate(script, header, own_model, {}))
        return evaluation.num_classes(result)

    def initial_arrays(self, seed: int, *, with_frozen: bool) -> dict[str, F32]:
        site = current_site()
        if any((directory / TRAINED).exists() for directory in self._directories(site)):
            # The script may resume from its checkpoint, and the run would then start from a trained model.
            problem = "the script has already trained here, so its model may no longer be the initial one"
            raise TaskError(problem, hint="start a new run, or set run.initial_model", public=True)
        with self._script(site, is_new=True) as script:
            orders.check_beginning(script.description)
            weights = orders.weights_of(script.ask(Message({"kind": "weights"}))[0], script.description.shapes)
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
        if site.round <= 1:  # here too, because a private training that fails only contributes zero
            orders.check_beginning(description)
        if arrays is None:
            return description.trained
        orders.check_model(arrays, description)
        if description.has_keep:
            data_warnings.warn(data_warnings.RESTARTS_KEEP, public=data_warnings.RESTARTS_KEEP)
        trained = set(description.trained)
        return tuple(name for name in arrays if name in trained)

    def train(self, work: Work) -> TrainResult:
        site = work.site
        began = time.monotonic()
        for directory in self._directories(site):
            with writing(directory / TRAINED):
                (directory / TRAINED).touch()
        training = self._with_script(site, lambda script, findings: orders.Training(script, work, findings))
        description = training.description
        result = training.results[0]
        trained = training.weights
        metrics = evaluation.metrics_of(result)
        gpu.check(work.training, result)
        if not all(type(value) is float for value in metrics.values()):
            raise malformed()
        if result.header.get("has_changed_counter"):
            hint = "make it a floating-point buffer, or register it with persistent=False if no output depends on it"
            _refuse_new_run(site, CHANGED_COUNTER, hint)  # sharing is no option: a script may fill it from its records
        if any(rank.header.get("has_lost_position") for rank in training.results) and not work.is_private:
            _refuse_new_run(site, LOST_POSITION, "replace it with fedfleet_script.stream(data), before the loop")
        for name, array in trained.items():
            np.subtract(array, work.arrays[name], out=array)
        if work.is_private and any(trained[name].any() for name in trained.keys() - set(description.trained)):
            hint = "make it a parameter, or register it with persistent=False"
            raise TaskError("the script changes a buffer or a frozen tensor, which [privacy] leaves out", hint=hint)
        is_zero = not any(trained[name].any() for name in trained.keys() & description.trained or trained)
        has_written = result.header.get("has_written")  # unknown for a model that does not count its writes
        may_be_right = has_written or (has_written is None and site.round > 1) or not work.training.learning_rate
        if result.header.get("lacks_keep") and not work.is_private:
            data_warnings.refuse(
                LACKS_KEEP, public=LACKS_KEEP, hint="build it before the loop, and leave run.site_state on"
            )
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
            peak_memory_bytes=int(orders.amount(result, "peak_memory_bytes")),
            samples_per_s=round(description.examples * work.training.epochs / (ended - training.began_s), 3),
            wall_s=round(ended - began, 6),
            energy_j=None,
            cpu_s=sum(orders.amount(rank, "cpu_s") for rank in training.results),
        )
        return TrainResult(trained, description.examples, metrics, report, is_idle=is_zero and not may_be_right)

    def evaluate(self, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
        header = {
            "kind": "evaluate",
            "settings": command.settings_of(training, site, number=site.round),
            "asks_gpu": gpu.is_expected(training),
        }

        def ask(script: ScriptProcess, _: object) -> Message | None:
            description = script.description
            is_test = site.is_final_test and (description.has_test or not site._only_tests)
            if not (description.has_test if is_test else description.has_evaluate):
                return None
            return orders.evaluate(script, {**header, "is_test": is_test}, arrays, states.read(site))

        result = self._with_script(site, ask)
        if result is None:
            warning = NO_TEST if site.is_final_test else NO_EVALUATION
            data_warnings.warn(warning, public=warning)
            return EvaluationResult(0, {})
        gpu.check(training, result)
        return evaluation.result_of(result, training.metrics or ())

    def _with_script(self, site: Site, work: Callable[[ScriptProcess, list[str]], _T]) -> _T:
        """Do some work with the script's process, or with new ones if it asks for that.

        The second argument of ``work`` has what the earlier processes have found out about copies of the weights.
        """
        findings: list[str] = []
        for _ in range(_MAX_STARTS):
            try:
                with self._script(site) as script:
                    return work(script, findings)
            except StartAgainError as err:
                findings += err.findings
        raise malformed()

    @contextlib.contextmanager
    def _script(self, site: Site, *, is_new: bool = False, may_pause: bool = False) -> Iterator[ScriptProcess]:
        place = loaded_script.place_of(self.task.project)
        launch = command.launch_of(self.task.command, self.task.file, place.directory, site, self.task.pooled)
        with place.processes.lending(launch, place, site.data_dir, is_new=is_new, may_pause=may_pause) as script:
            if not (may_pause or site._only_tests or script.description.examples):
                raise invalid_count()
            yield script

    def _directories(self, site: Site) -> list[Path]:
        """Return the directories in which the script's files outlast its process."""
        directory = loaded_script.place_of(self.task.project).directory
        return [directory, site.work_dir.parent] if site.work_dir else [directory]


def _refuse_new_run(site: Site, problem: str, hint: str) -> None:
    if site.round <= 1:
        data_warnings.refuse(problem, public=problem, hint=hint)
    else:
        data_warnings.warn(f"{problem}; {hint}", public=f"{problem}; {hint}")


def _check_private(description: Description) -> None:
    if any(name.endswith(_BATCH_STATISTICS) for name in description.shapes):
        hint = "use group normalisation; if those layers are frozen, pass rounds a dictionary of the trained parameters"
        raise TaskError("the script's model keeps batch statistics, which noise would spoil", hint=hint, public=True)
    if not description.trained:
        raise TaskError("the script's model has no trainable tensor", hint="unfreeze a layer", public=True)
