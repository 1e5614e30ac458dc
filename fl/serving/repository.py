"""The models of one server: follows the model directory, and loads, selects and unloads versions.

One thread calls ``Repository.refresh``. It replaces mappings instead of changing them, so that other threads read
without locks. A request holds on to its ``Predictor``, so that a switch or an unload never interrupts it.
"""

from __future__ import annotations

import copy
import dataclasses
import logging
import secrets
import threading
import time
from pathlib import Path
from typing import Literal

import fl.predict
from fl.config.names import printable
from fl.errors import ConfigError, FLError
from fl.predict import compatibility
from fl.predict.manifest import Manifest
from fl.predict.predictor import Predictor
from fl.serving import directory, drift, status
from fl.serving.protocol import RequestError, Schema
from fl.system.files.digests import file_digest
from fl.system.machine import memory

log = logging.getLogger(__name__)


class ModelVersion:
    """One version of a model. Its schema, counters and histograms remain while it is unloaded.

    Args:
        name: The model's name.
        number: The version.
        digest: The expected SHA-256 of the file; empty to accept any.
        path: The ONNX file.
        threads: Threads per inference.
    """

    manifest: Manifest
    schema: Schema
    """Like ``manifest``, set before the state first becomes ``ready``."""

    def __init__(self, name: str, number: int, digest: str, path: Path, threads: int) -> None:
        self.name, self.number, self.digest, self._path, self._threads = name, number, digest, path, threads
        self.state: Literal["loading", "ready", "failed"] = "loading"
        self.error = ""
        self.counters = status.Counters()
        self.unknown_categories: dict[str, int] = {}
        """By input: the rows with an unlisted category. It is replaced whole, because a scrape reads it."""
        self.drift: drift.Collector | None = None
        self.predictor: Predictor | None = None
        self._lock = threading.Lock()
        self._file_stamp: tuple[int, ...] | None = None

    def load(self) -> Predictor:
        """Return the predictor. Unless it is in memory, verify the digest, load the file and run its self-test.

        Raises:
            FLError: If one of these fails. The state is then ``failed``.
        """
        if (predictor := self.predictor) is not None:
            return predictor
        with self._lock:
            if (predictor := self.predictor) is not None:
                return predictor
            self._file_stamp = _stamp(self._path)
            try:
                predictor = self._read()
            except Exception as err:
                error = err if isinstance(err, FLError) else ConfigError(f"loading raised {type(err).__name__}")
                self.error = printable(error.message.replace(str(self._path), self._path.name), 500)
                self.state = "failed"
                if self.digest:
                    log.error("cannot load version %d of model %s: %s", self.number, self.name, self.error)
                raise error from None
            self.predictor, self.error, self.state = predictor, "", "ready"
            return predictor

    def needs_load(self) -> bool:
        """Return whether it is new, or has failed and its file has changed since."""
        return self.state == "loading" or (self.state == "failed" and _stamp(self._path) != self._file_stamp)

    def _read(self) -> Predictor:
        mismatch = ConfigError("the model file does not have the release's digest")
        if self.digest and file_digest(self._path) != self.digest:  # before onnxruntime parses it
            raise mismatch
        predictor = fl.predict.load(self._path, threads=self._threads)
        if self.digest and predictor.digest != self.digest:  # it changed between the two reads
            raise mismatch
        self.manifest, self.schema = predictor.manifest, Schema(predictor.manifest)
        if self.digest and self.drift is None:
            self.drift = drift.Collector(self.manifest, self.number, self._path.parents[1])
        return predictor


@dataclasses.dataclass(slots=True)
class Model:
    """One served name and the roles of its versions.

    Attributes:
        name: Its name in requests.
        active: The version that should answer.
        shadow: The candidate.
        previous: The retained version.
        fallback: The version that answered before ``active`` was set. It continues until ``active`` is ready.
        used_s: Monotonic time of the last request or load.
    """

    name: str
    active: ModelVersion | None = None
    shadow: ModelVersion | None = None
    previous: ModelVersion | None = None
    fallback: ModelVersion | None = None
    used_s: float = 0.0

    @property
    def serving(self) -> ModelVersion | None:
        """The version that answers requests without a version."""
        if self.active is None or self.active.state == "ready":
            return self.active
        return next((v for v in (self.fallback, self.previous) if v and v.state == "ready"), None)

    @property
    def versions(self) -> list[ModelVersion]:
        """All versions, in the order in which they are loaded."""
        return list(dict.fromkeys(v for v in (self.active, self.fallback, self.previous, self.shadow) if v))

    @property
    def available(self) -> list[ModelVersion]:
        """The versions that clients may ask for by number. A shadow version is not among them."""
        return list(dict.fromkeys(v for v in (self.serving, self.previous) if v and v.state == "ready"))

    def select(self, number: str | None) -> ModelVersion:
        """Return the version that answers a request.

        Raises:
            RequestError: 404 for a version that is not available, 503 if the model has none.
        """
        if number is None:
            if (serving := self.serving) is None:
                raise RequestError(f"model {self.name!r} has no version that is ready", 503)
            return serving
        available = {str(version.number): version for version in self.available}
        if number not in available:
            known = ", ".join(available) or "none"
            raise RequestError(f"model {self.name!r} has no version {number[:20]!r}; available: {known}", 404)
        return available[number]


class Repository:
    """The models of a directory, or the single model of ``add_file``.

    Args:
        root: The model directory, which is never written.
        threads: Threads per inference.
        idle_unload_s: Time without requests after which a model of the directory is unloaded; 0 means never.
    """

    def __init__(self, root: Path | None, *, threads: int = 1, idle_unload_s: float = 0.0) -> None:
        self._root, self._threads, self._idle_unload_s = root, threads, idle_unload_s
        self._instance = secrets.token_hex(8)
        self._problems: set[str] = set()
        self._loaded: set[tuple[str, int]] = set()
        self._announced: dict[str, int] = {}
        self.models: dict[str, Model] = {}
        self.is_ready = root is None
        """Whether the first attempt to load every model has ended."""

    def add_file(self, name: str, path: Path) -> None:
        """Load a file as version 1. It is never unloaded, because the file may change.

        Raises:
            FLError: If it cannot be loaded.
        """
        version = ModelVersion(name, 1, "", path, self._threads)
        version.load()
        self.models = {**self.models, name: Model(name, active=version)}

    def model(self, name: str) -> Model:
        """Return a model.

        Raises:
            RequestError: 404 if there is none of this name; 503 while the server starts.
        """
        if (model := self.models.get(name)) is not None:
            return model
        if not self.is_ready:
            raise RequestError("the server is starting", 503)
        raise RequestError(f"unknown model {name[:80]!r}; this server has: {', '.join(self.models) or 'none'}", 404)

    def refresh(self) -> None:
        """Apply the directory's states, load new versions, and unload idle models."""
        if self._root is None:
            return
        self._apply_states(self._root)
        for model in self.models.values():
            for version in model.versions:
                if version.needs_load():
                    try:
                        version.load()
                    except FLError:
                        continue  # recorded in the version's state
                    model.used_s = time.monotonic()
            if 0 < self._idle_unload_s < time.monotonic() - model.used_s:
                for version in model.versions:
                    if version.predictor:
                        self._loaded.add((version.name, version.number))  # in case a request has just reloaded it
                        version.predictor = None
        self._log_switches()
        self.is_ready = True
        loaded = {(v.name, v.number) for model in self.models.values() for v in model.versions if v.predictor}
        if loaded != self._loaded:  # a load also frees memory: its temporary copies of the weights
            self._loaded = loaded
            memory.release_free_memory()

    def status(self) -> status.Status:
        """Return the status document."""
        return status.Status(instance=self._instance, models=tuple(map(_model_status, self.models.values())))

    def _apply_states(self, root: Path) -> None:
        """Read every state. A model whose state cannot be read stays as it is."""
        problems, models = set(), {}
        try:
            found = directory.model_names(root)
        except ConfigError as err:
            problems.add(err.message)
            found = list(self.models)
        for name in found:
            try:
                models[name] = self._updated(root, self.models.get(name) or Model(name))
            except ConfigError as err:
                problems.add(err.message)
                if name in self.models:
                    models[name] = self.models[name]
        for problem in problems - self._problems:
            log.error("%s; the served versions stay unchanged", problem)
        self._problems, self.models = problems, models

    def _updated(self, root: Path, old: Model) -> Model:
        state = directory.read_state(root, old.name)
        known = {directory.Version(number=v.number, digest=v.digest): v for v in old.versions}
        for wanted in state.versions:
            if not wanted.digest:
                raise ConfigError(f"version {wanted.number} of model {old.name} has no digest")
            if wanted not in known:
                path = directory.model_path(root, old.name, wanted.number)
                known[wanted] = ModelVersion(old.name, wanted.number, wanted.digest, path, self._threads)
        active, shadow, previous = (known[v] if v else None for v in (state.active, state.shadow, state.previous))
        fallback = old.serving if active and active.state != "ready" else None
        if (active, shadow, previous, fallback) == (old.active, old.shadow, old.previous, old.fallback):
            return old
        return Model(old.name, active, shadow, previous, fallback, time.monotonic())

    def _log_switches(self) -> None:
        serving = {name: version.number for name, model in self.models.items() if (version := model.serving)}
        for name, number in serving.items() - self._announced.items():
            log.info("serving version %d of model %s", number, name)
        for name in self._announced.keys() - serving.keys():
            log.info("no longer serving model %s", name)
        self._announced = serving


def _model_status(model: Model) -> status.ModelStatus:
    serving = model.serving
    versions = []
    for version in model.versions:
        state = version.state
        is_comparable = state == "ready" and serving is not version
        versions.append(
            status.VersionStatus(
                number=version.number,
                digest=version.digest,
                state=state,
                error=version.error,
                schema_difference=(
                    compatibility.difference(serving.manifest, version.manifest) if serving and is_comparable else ""
                ),
                is_loaded=version.predictor is not None,
                counters=copy.deepcopy(version.counters),
                drift=version.drift.snapshot() if version.drift else {},
            )
        )
    return status.ModelStatus(name=model.name, serving=serving.number if serving else 0, versions=tuple(versions))


def _stamp(path: Path) -> tuple[int, ...] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns
