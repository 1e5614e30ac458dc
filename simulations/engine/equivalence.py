"""Checks before a run: the task has no Python-side state, and the vectorised engine reproduces sequential updates."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from fl import seeding
from fl.arrays import F32, vector_of
from fl.data import data_warnings
from fl.errors import ConfigError, TaskError
from fl.protocol.port import Reply
from fl.tasks.data.loading import training_set
from fl.tasks.interface.site import use_site
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose
from fl.worker.compute import training_config_for
from simulations.engine import isolation
from simulations.engine.executors import ExecutorFactory
from simulations.engine.work import Executor, Model, SimulatedJob

SITES, EPOCHS, BATCHES = 3, 2, 2
"""Size of the comparison. Few steps, because rounding errors grow with every step when training is unstable."""

TOLERANCE, REDUCED_PRECISION_TOLERANCE = 1e-4, 4 * 2**-8
"""Largest distance between two updates, relative to their L2 norm: in float32, and with bfloat16 or a GPU's TF32."""

OUTLIER_FACTOR = 30
"""Multiple of the tolerance within which the median site's update must lie."""

WRITERS = frozenset({
    "save", "save_file", "save_pretrained", "savetxt", "savez", "savez_compressed", "tofile", "dump", "to_csv",
    "to_json", "to_parquet", "to_pickle", "touch", "write", "write_bytes", "write_text", "writelines", "writerow",
    "writerows", "memmap", "open_memmap", "shelve", "sqlite3", "putenv",
})  # fmt: skip
"""Names in user code that indicate state outside of the process, which a trial could not undo."""


class StatefulError(Exception):
    """The task keeps state between calls; the message says where."""


class LostWarningError(Exception):
    """Sequential training reports a warning that the vectorised engine does not."""


class StateCheck:
    """Detects changes that a trial makes to the task's state, and undoes them.

    Attributes:
        writer: The name that suggests that the task writes files, if there is one.
    """

    def __init__(self, executors: ExecutorFactory) -> None:
        self._executors = executors
        self._snapshots = [first := executors.snapshot()]
        self.has_user_code = first.has_user_code
        self.writer = min(first.names & WRITERS, default=None)

    def load_data(self, job: SimulatedJob) -> None:
        """Read one site's data, so that a variable that is filled on first use does not count as state.

        Raises:
            StatefulError: If that changes the state in another way, or the state cannot be watched.
        """
        if not self.has_user_code:
            return
        if iterator := self._snapshots[0].iterator:
            raise StatefulError(f"the task keeps Python-side state in the iterator or file {iterator}")
        # Neither a GPU nor more threads: workers could not be forked afterwards. The site reports errors and warnings.
        seed = seeding.derive(job.request.seed, job.site.id)
        site = dataclasses.replace(job.site, round=job.request.round)
        with (
            contextlib.suppress(Exception),
            data_warnings.collect(),
            deterministic(seed, choose("cpu"), cpu_threads=1),
            use_site(site),
        ):
            training_set.read(self._executors.task, site, seed)  # a cache must get the examples that training would
        self.check(allow_new=True)
        self._snapshots.append(self._executors.snapshot())

    def probe(self, job: SimulatedJob, model: Model) -> None:
        """Train one site for a few steps.

        Raises:
            StatefulError: If that changes the state.
        """
        if self.has_user_code:
            list(self._executors.sequential.execute(_shortened([job], self._executors), model))
            self.check()
            self._snapshots.append(self._executors.snapshot())  # includes what training has put into caches

    def check(self, *, allow_new: bool = False) -> None:
        """Raise a ``StatefulError`` if the state has changed since the last snapshot."""
        if self.has_user_code and (name := self._snapshots[-1].changed(thorough=True, allow_new=allow_new)):
            raise StatefulError(f"the task keeps Python-side state in {name}")

    def check_files(self) -> None:
        """Raise a ``StatefulError`` if an isolated site has written to its working directory."""
        if path := isolation.written_file():
            raise StatefulError(f"the task may keep state in files (it writes {path})")

    def restore(self) -> None:
        """Return to the state before the trial."""
        for snapshot in reversed(self._snapshots):
            snapshot.restore()


@dataclasses.dataclass(frozen=True, slots=True)
class _Result:
    update_P: F32
    metrics: dict[str, float]
    warnings: frozenset[str]


class Comparison:
    """Compares executors with the sequential one, on the first steps of some sites."""

    def __init__(self, executors: ExecutorFactory, jobs: Sequence[SimulatedJob], model: Model) -> None:
        self._executors, self._model = executors, model
        self._jobs = _shortened(jobs, executors)
        self._expected: dict[str, _Result] | None = None
        is_float32 = executors.device.type == "cpu" and executors.training.precision != "bfloat16"
        self._tolerance = TOLERANCE if is_float32 else REDUCED_PRECISION_TOLERANCE

    def expected(self) -> dict[str, _Result]:
        """Sequential results of the first sites that can train."""
        if self._expected is None:
            jobs = self._jobs
            if self._executors.device.type != "cpu" and self._executors.training.precision == "auto":
                jobs = _with_options(jobs, {"precision": "float32"})  # as in the vectorised engine
            self._expected = _results(self._executors.sequential.execute(jobs, self._model))
        return self._expected

    def check(self, executor: Executor, number: int) -> None:
        """Train at least ``number`` sites with an executor, and compare the first ones.

        A ReLU input within rounding error of zero moves a site's update by several times the tolerance, in about one
        site of ten for a large CNN. So one site must meet the tolerance, and most sites ``OUTLIER_FACTOR`` times that.

        Raises:
            TaskError: If updates or metrics differ.
            LostWarningError: If the executor omits a warning.
        """
        expected = self.expected()
        jobs = sorted(self._jobs, key=lambda job: job.site.id not in expected)[: max(number, len(expected))]
        found = _results(executor.execute(jobs, self._model))
        if found.keys() != expected.keys():
            raise TaskError("a site that trains in the sequential engine fails in the vectorised engine")
        if any(result.warnings - found[site].warnings for site, result in expected.items()):
            raise LostWarningError
        if name := self._decayed_without_gradient(found, expected):
            raise TaskError(f"the parameter {name} gets no gradient, and weight decay would shrink it")
        # An update is a difference of float32 parameters, and no more precise than they are.
        floor = 1e-6 * float(np.linalg.norm(self._model.vector_P)) / self._tolerance
        distances = [_distance(found[site].update_P, result.update_P, floor) for site, result in expected.items()]
        distance = statistics.median_high(distances)
        if min(distances) > self._tolerance or distance > OUTLIER_FACTOR * self._tolerance:
            raise TaskError(f"its update differs from the sequential engine's by {distance:.2g} of the update's norm")
        if not any(self._have_same_metrics(found[site], result) for site, result in expected.items()):
            raise TaskError("its training metrics differ from the sequential engine's")

    def _decayed_without_gradient(self, found: dict[str, _Result], expected: dict[str, _Result]) -> str | None:
        """Optimisers skip unused parameters. The difference may be too small to see in a few steps, but adds up."""
        if not training_config_for(self._jobs[0].request, self._executors.training).weight_decay:
            return None
        fast, slow = (
            self._model.layout.split(np.abs([result.update_P for result in results.values()]).max(0))
            for results in (found, expected)
        )
        return next((name for name in slow if fast[name].any() and not slow[name].any()), None)

    def _have_same_metrics(self, found: _Result, expected: _Result) -> bool:
        within = 10 * self._tolerance
        return found.metrics.keys() == expected.metrics.keys() and all(
            np.isclose(found.metrics[name], value, rtol=within, atol=within) or not math.isfinite(value)
            for name, value in expected.metrics.items()
        )


def _shortened(jobs: Sequence[SimulatedJob], executors: ExecutorFactory) -> list[SimulatedJob]:
    """The jobs with a few steps of SGD; Adam would scale rounding errors in tiny gradients up to whole steps."""
    request = jobs[0].request
    try:
        training = training_config_for(request, executors.training)
    except ConfigError:  # each site will report it
        return list(jobs)
    options: dict[str, object] = {
        "epochs": min(training.epochs, EPOCHS),
        "max_batches": min(training.max_batches or BATCHES, BATCHES),
    }
    if training.optimiser != "sgd":  # whose learning rates are too small for SGD to move measurably
        options |= {"optimiser": "sgd", "learning_rate": max(training.learning_rate, 0.01)}
    return _with_options(jobs, options)


def _with_options(jobs: Sequence[SimulatedJob], options: Mapping[str, object]) -> list[SimulatedJob]:
    request = dataclasses.replace(jobs[0].request, options={**jobs[0].request.options, **options})
    return [dataclasses.replace(job, request=request) for job in jobs]


def _results(replies: Iterable[Reply]) -> dict[str, _Result]:
    results = {}
    for reply in replies:
        if reply.arrays is not None:
            results[reply.site] = _Result(
                np.array(vector_of(reply.arrays)), dict(reply.metrics), frozenset(reply.warnings)
            )
            if len(results) == SITES:
                break
    return results


def _distance(found_P: F32, expected_P: F32, floor: float) -> float:
    """Relative L2 distance; 0 if training diverged in both engines."""
    with np.errstate(all="ignore"):
        found, expected = (float(np.linalg.norm(vector_P)) for vector_P in (found_P, expected_P))
        if not (math.isfinite(found) and math.isfinite(expected)):
            return math.inf if math.isfinite(found) or math.isfinite(expected) else 0.0
        return float(np.linalg.norm(found_P - expected_P)) / max(expected, floor, 1e-30)
