"""The JSON document on a model server's status port, from which the site decides on activation and rollback.

Counters are cumulative per process and version. Requests that fail through the client's fault (4xx) or are shed under
load (503) appear in none of them, so that a client cannot cause a rollback.
"""

from __future__ import annotations

import dataclasses
import json
from typing import Any, Literal

from fl.config import load
from fl.config.fields import field_values
from fl.errors import ConfigError

PATH = "/status"
LATENCY_BOUNDS_MS = (0.25, 0.5, 1, 2, 3, 5, 7.5, 10, 15, 25, 50, 75, 100, 150, 250, 500, 750, 1000, 2500, 5000, 10_000)
"""Inclusive upper bounds of the latency buckets. One more bucket holds everything above the last."""


@dataclasses.dataclass(slots=True, kw_only=True)
class Counters:
    """The work of one version in one server.

    Attributes:
        requests: Valid requests that it answered or failed on.
        server_errors: Those on which it raised an error.
        non_finite: Those with a NaN or infinite output; not included in ``server_errors``.
        latency_buckets: Requests, also shadow copies, per bucket of ``LATENCY_BOUNDS_MS``; not cumulative. The latency
            is the model's time per row. It excludes the queue, because clients control that and the batch size.
        shadow_requests: Copies of requests that it scored, or failed on, in shadow mode.
        shadow_errors: Those with an error or a non-finite output.
        shadow_rows: Rows that were compared with the active version.
        shadow_disagreed: Those with another label, or with a value that differs by more than 10 %.
        shadow_dropped: Copies that were dropped under load.
    """

    requests: int = 0
    server_errors: int = 0
    non_finite: int = 0
    latency_buckets: list[int] = dataclasses.field(default_factory=lambda: [0] * (len(LATENCY_BOUNDS_MS) + 1))
    shadow_requests: int = 0
    shadow_errors: int = 0
    shadow_rows: int = 0
    shadow_disagreed: int = 0
    shadow_dropped: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class VersionStatus:
    """One version that ``state.json`` names.

    Attributes:
        number: The release number.
        digest: The digest that ``state.json`` gives.
        state: ``ready`` once it has passed the digest check and its self-test, also while it is unloaded.
        error: Why it failed to load; free of request data.
        schema_difference: Why clients of the active version would break with this one; empty if they would not.
        is_loaded: Whether it is in memory.
        counters: Its work.
        drift: Its input and score histograms, in the format of ``fl.serving.drift``.
    """

    number: int
    digest: str = ""
    state: Literal["loading", "ready", "failed"] = "loading"
    error: str = ""
    schema_difference: str = ""
    is_loaded: bool = False
    counters: Counters = dataclasses.field(default_factory=Counters)
    drift: dict[str, Any] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelStatus:
    """One model.

    Attributes:
        name: Its name in requests.
        serving: The version that answers requests now; 0 for none.
        versions: Its active, shadow and previous versions.
    """

    name: str
    serving: int = 0
    versions: tuple[VersionStatus, ...] = ()

    def version(self, number: int) -> VersionStatus | None:
        """Return a version, or ``None`` if the server has not seen it yet."""
        return next((version for version in self.versions if version.number == number), None)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """One server.

    Attributes:
        instance: A random ID of the process. A new ID means that the counters started from zero.
        models: Its models.
        problems: Why a changed token file or certificate is not in use, or the access log is not written.
    """

    instance: str
    models: tuple[ModelStatus, ...] = ()
    problems: tuple[str, ...] = ()

    def model(self, name: str) -> ModelStatus | None:
        """Return a model, or ``None`` if the server has not seen it yet."""
        return next((model for model in self.models if model.name == name), None)

    def to_json(self) -> str:
        """Serialise the document."""
        return json.dumps(self, default=field_values, allow_nan=False)

    @classmethod
    def from_json(cls, text: str | bytes) -> Status:
        """Parse a document. Unknown keys are ignored, because the server may be newer.

        Raises:
            ConfigError: If it is not a status document.
        """
        try:
            found = _known(cls, json.loads(text))
            found["models"] = [_known(ModelStatus, model) for model in found.get("models", ())]
            for model in found["models"]:
                model["versions"] = [_known(VersionStatus, version) for version in model.get("versions", ())]
                for version in model["versions"]:
                    version["counters"] = _known(Counters, version.get("counters", {}))
        except (ValueError, TypeError, AttributeError, RecursionError):
            raise ConfigError("the model server's status is not a status document") from None
        return load(cls, found, table="status")


def _known(cls: type, values: dict[str, Any]) -> dict[str, Any]:
    known = {field.name for field in dataclasses.fields(cls)}
    return {key: value for key, value in values.items() if key in known}
