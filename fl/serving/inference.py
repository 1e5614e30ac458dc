"""Runs inference requests on one thread, and their shadow copies on another.

A failure counts against a version only if the request is not to blame, because the site rolls back on these counters.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import dataclasses
import logging
import queue
import threading
import time
from collections.abc import Mapping
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fl.errors import FLError, InputError
from fl.predict.manifest import Manifest
from fl.predict.predictor import Predictor
from fl.serving.protocol import InferenceRequest, RequestError, Response
from fl.serving.repository import Model, ModelVersion, Repository
from fl.serving.status import LATENCY_BOUNDS_MS

log = logging.getLogger(__name__)

LARGE_NUMBER = 1e6
"""If a model fails on a request, but not after its numbers are clipped to this magnitude, the request is at fault."""
MAX_SHADOW_QUEUE = 4
VALUE_TOLERANCE = 0.1
"""The relative difference above which two regression outputs disagree."""

Arrays = Mapping[str, NDArray[Any]]


@dataclasses.dataclass(slots=True)
class InferenceJob:
    """An inference request. ``version`` and ``rows`` are filled in for the metrics as they become known."""

    name: str
    number: str | None
    body: bytes = b""
    json_bytes: int | None = None
    version: int = 0
    rows: int = 0


@dataclasses.dataclass(slots=True)
class _Score:
    """One run of a model. ``cause`` describes a failure without any data."""

    encoded: Arrays
    outputs: Arrays
    row_ms: float
    failure: Literal["error", "non_finite"] | None = None
    cause: str = ""


class Engine:
    """The request queue and its threads.

    Args:
        repository: The models.
        max_queue: The most requests that wait or run.
        max_rows: The most rows per request.
    """

    def __init__(self, repository: Repository, *, max_queue: int, max_rows: int) -> None:
        self._repository, self._max_queue, self._max_rows = repository, max_queue, max_rows
        self._jobs: queue.SimpleQueue[tuple[InferenceJob, asyncio.Future[Response]] | None] = queue.SimpleQueue()
        self._copies: queue.SimpleQueue[tuple[ModelVersion, InferenceRequest, Arrays] | None] = queue.SimpleQueue()
        self.queue_length = 0
        """Requests that wait or run. Only the event loop changes it."""

    def start(self) -> None:
        """Start the threads."""
        threading.Thread(target=self._run_jobs, name="inference", daemon=True).start()
        threading.Thread(target=self._run_copies, name="shadow", daemon=True).start()

    def stop(self) -> None:
        """Let the threads end after their queued work."""
        self._jobs.put(None)
        self._copies.put(None)

    async def submit(self, job: InferenceJob) -> Response:
        """Queue a request and return its response.

        Raises:
            RequestError: 503 if the queue is full.
        """
        if self.queue_length >= self._max_queue:
            raise RequestError(f"the queue of {self._max_queue} requests is full; retry later", 503)
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.queue_length += 1
        self._jobs.put((job, future))
        try:
            return await future
        finally:
            self.queue_length -= 1

    def _run_jobs(self) -> None:
        while item := self._jobs.get():
            job, future = item
            try:
                response = self._infer(job)
            except RequestError as err:
                response = Response.of({"error": err.message}, err.code)
            except Exception as err:  # its message could quote an input
                log.error("a request to model %s raised %s", job.name, type(err).__name__)
                response = Response.of({"error": "internal error"}, 500)
            with contextlib.suppress(RuntimeError):  # the loop has closed
                future.get_loop().call_soon_threadsafe(_resolve, future, response)
            del item, job, future, response  # do not keep a request's data while idle

    def _infer(self, job: InferenceJob) -> Response:
        model = self._repository.model(job.name)
        model.used_s = time.monotonic()
        version, predictor = _loaded_version(model, job.number)
        model.used_s, job.version = time.monotonic(), version.number  # again, because a reload takes time
        try:
            request = version.schema.parse(job.body, job.json_bytes, self._max_rows)
        except OverflowError:
            raise RequestError("the request has a number that is too large") from None
        score = _score(predictor, request)
        if score.failure:
            raise _failure(model, version, predictor, request, score)
        unknown = _count_unknown(version, score.encoded)
        response = version.schema.respond(request, score.outputs, model.name, version.number, unknown=unknown)
        job.rows = request.rows
        _count(version, score)
        if version is model.serving:
            if version.drift:
                version.drift.observe(score.encoded, score.outputs)
            if (shadow := model.shadow) and shadow is not version and shadow.state == "ready":
                if self._jobs.empty() and self._copies.qsize() < MAX_SHADOW_QUEUE:
                    self._copies.put((shadow, request, score.outputs))
                else:
                    shadow.counters.shadow_dropped += 1
        return response

    def _run_copies(self) -> None:
        while item := self._copies.get():
            try:
                _compare(*item)
            except (RequestError, FLError):
                pass  # the copy does not fit the candidate, or the candidate's state records a failed load
            except Exception as err:
                log.error("a shadow request to model %s raised %s", item[0].name, type(err).__name__)
            del item


def _resolve(future: asyncio.Future[Response], response: Response) -> None:
    if not future.done():
        future.set_result(response)


def _loaded_version(model: Model, number: str | None) -> tuple[ModelVersion, Predictor]:
    """Select a version and reload it if necessary. One that fails to load is not selected again, so the loop ends."""
    while True:
        version = model.select(number)
        try:
            return version, version.load()
        except FLError:
            continue


def _score(predictor: Predictor, request: InferenceRequest) -> _Score:
    """Encode and run a request.

    Raises:
        RequestError: If its values are invalid.
    """
    try:
        encoded = predictor.encode(request.columns)
    except InputError as err:
        raise RequestError(err.message_with_hint) from None
    except Exception as err:  # encoding uses no weights and has passed the self-test, so the values are the cause
        raise RequestError(f"the request's values cannot be decoded ({type(err).__name__})") from None
    return _run(predictor, encoded, request.rows)


def _run(predictor: Predictor, encoded: Arrays, rows: int) -> _Score:
    began_s = time.perf_counter()
    try:
        outputs = predictor.run(encoded)
    except Exception as err:
        return _Score(encoded, {}, 1000 * (time.perf_counter() - began_s) / rows, "error", type(err).__name__)
    score = _Score(encoded, outputs, 1000 * (time.perf_counter() - began_s) / rows)
    if not all(np.isfinite(values).all() for values in outputs.values() if values.dtype.kind == "f"):
        score.failure, score.cause = "non_finite", "a non-finite output"
    return score


def _count(version: ModelVersion, score: _Score) -> None:
    counters = version.counters
    counters.latency_buckets[bisect.bisect_left(LATENCY_BOUNDS_MS, score.row_ms)] += 1
    counters.server_errors += score.failure == "error"
    counters.non_finite += score.failure == "non_finite"
    counters.requests += 1


def _count_unknown(version: ModelVersion, encoded: Arrays) -> list[str]:
    """Count the rows whose category was read as "other", and return the names of these inputs."""
    names = []
    for spec in version.manifest.inputs:
        if spec.kind == "category" and (rows := int(np.count_nonzero(encoded[spec.name] == len(spec.values)))):
            if not (earlier := version.unknown_categories.get(spec.name, 0)):
                what = "has values that are not among the model's categories; they count as other"
                log.warning("version %d of model %s: input %r %s", version.number, version.name, spec.name, what)
            version.unknown_categories = version.unknown_categories | {spec.name: earlier + rows}
            names.append(spec.name)
    return names


def _failure(
    model: Model, version: ModelVersion, predictor: Predictor, request: InferenceRequest, score: _Score
) -> RequestError:
    """Attribute a failed run to the request or to the version, and return the client's error."""
    if large := _overflowing_input(predictor, score.encoded, request.rows):
        return RequestError(f"input {large!r} has a number that is too large for the model")
    if model.previous and model.previous is not version and _also_fails(model.previous, request):
        return RequestError("no version of the model can score these values; check their ranges and units", 422)
    is_comparable = model.previous and model.previous is not version
    if score.failure == "error" and not is_comparable and any(-1 in spec.shape for spec in version.manifest.inputs):
        return RequestError("the model cannot score these inputs; check their lengths", 422)
    _count(version, score)
    failures = version.counters.server_errors + version.counters.non_finite
    if failures.bit_count() == 1:  # at powers of two, so that a broken model does not flood the log
        log.error(
            "version %d of model %s failed with %s (failure %d)", version.number, model.name, score.cause, failures
        )
    return RequestError(f"version {version.number} of model {model.name!r} failed with {score.cause}", 500)


def _overflowing_input(predictor: Predictor, encoded: Arrays, rows: int) -> str | None:
    """Return the input with the largest number if the model succeeds without the large numbers."""
    peaks = {
        name: float(np.fmax.reduce(np.abs(values.astype(np.float64)), axis=None)) for name, values in encoded.items()
    }
    large = {name: peak for name, peak in peaks.items() if peak > LARGE_NUMBER}
    if not large:
        return None
    clipped = {
        name: np.clip(encoded[name].astype(np.float64), -LARGE_NUMBER, LARGE_NUMBER).astype(encoded[name].dtype)
        for name in large
    }
    return None if _run(predictor, {**encoded, **clipped}, rows).failure else max(large, key=large.__getitem__)


def _also_fails(previous: ModelVersion, request: InferenceRequest) -> bool:
    """Return whether the retained version fails on a request too, so that a rollback would not help."""
    try:
        return previous.state == "ready" and _score(previous.load(), request).failure is not None
    except (RequestError, FLError):
        return False


def _compare(shadow: ModelVersion, request: InferenceRequest, expected: Arrays) -> None:
    """Score a copy of a request with the shadow version, and compare the result with the active version's."""
    predictor, counters = shadow.load(), shadow.counters
    score = _score(predictor, request)
    if score.failure and _overflowing_input(predictor, score.encoded, request.rows):
        return
    if score.failure:
        counters.shadow_errors += 1
    elif shared := [
        name for name, it in score.outputs.items() if name in expected and it.shape == expected[name].shape
    ]:
        names = [name for name in shared if name != predictor.manifest.output_name or not predictor.manifest.classes]
        differs = [_differs(name, score.outputs[name], expected[name], predictor.manifest) for name in names]
        counters.shadow_disagreed += int(np.count_nonzero(np.any(differs, axis=0)))
        counters.shadow_rows += request.rows
    counters.latency_buckets[bisect.bisect_left(LATENCY_BOUNDS_MS, score.row_ms)] += 1
    counters.shadow_requests += 1


def _differs(name: str, found: NDArray[Any], expected: NDArray[Any], manifest: Manifest) -> Any:
    """Return for each row whether an output differs: in any label, in a tenth of a mask, or by a tenth of its norm."""
    is_label = name == "label" and bool(manifest.classes)
    allowed = 0 if is_label and manifest.is_multilabel and found.ndim == 2 else VALUE_TOLERANCE
    found, expected = found.reshape(len(found), -1), expected.reshape(len(found), -1)
    if is_label or found.dtype.kind != "f" or expected.dtype.kind != "f":
        return (found != expected).mean(axis=1) > allowed
    return np.linalg.norm(found - expected, axis=1) > 1e-8 + allowed * np.linalg.norm(expected, axis=1)
