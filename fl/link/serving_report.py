"""The part of a site's report that describes its served models. Nothing in it is a record's content."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from fl.config import names
from fl.protocol.tags import Tag, with_tag

MAX_MODELS = 16
MAX_REASON_CHARS = 300
MAX_DRIFTED, MAX_INPUT_CHARS = 10, 48
"""With these limits, the served models take at most a third of a report."""
MAX_VERSION, MAX_COUNT, MAX_UNIX_TIME_S = 2**31 - 1, 2**63 - 1, 1e11
STATES = ("", "waiting", "downloading", "loading", "shadow", "active", "refused", "failed", "rolled_back", "withdrawn")
SCHEMA_FAILURE = with_tag("its schema would break clients", Tag.SCHEMA_BREAKS)
SCHEMA_WAIT = with_tag("its new schema needs the owner's acceptance", Tag.SCHEMA_UNACCEPTED)
"""The start of the reason for an undeclared change of the schema, and for a declared one."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServedModel:
    """One alias that the owner's policy allows.

    Attributes:
        project: The alias's project.
        alias: The alias.
        active: The version that answers requests; 0 for none.
        previous: The version that is retained for a rollback; 0 for none.
        latest: The newest version that the site was assigned; 0 for none.
        state: The state of ``latest``: ``waiting``, ``downloading``, ``loading``, ``shadow``, ``active``, ``refused``,
            ``failed`` (it never became active), ``rolled_back`` (by the site) or ``withdrawn`` (by the centre).
        reason: Why it is waiting, was refused, failed or was rolled back.
        since_s: Unix time at which it entered this state.
        has_traffic: Whether the active version has answered at least one window of requests.
        requests: Requests to the active version. This and the following are ``None`` without ``serving.share_metrics``.
        errors: Those with a server error or a non-finite output.
        p95_ms: The 95th percentile of their latency.
        drift: The inputs that have drifted from the site's baseline; ``score`` stands for the output.
    """

    project: str
    alias: str
    active: int = 0
    previous: int = 0
    latest: int = 0
    state: str = ""
    reason: str = ""
    since_s: float = 0.0
    has_traffic: bool = False
    requests: int | None = None
    errors: int | None = None
    p95_ms: float | None = None
    drift: tuple[str, ...] | None = None


def without_metrics(model: ServedModel) -> ServedModel:
    """Return only what the centre receives without ``serving.share_metrics``."""
    return dataclasses.replace(model, requests=None, errors=None, p95_ms=None, drift=None)


def shortened(model: ServedModel) -> ServedModel:
    """Return a model with its texts made printable and cut to their limits."""
    drift = model.drift and tuple(names.printable(name, MAX_INPUT_CHARS) for name in model.drift[:MAX_DRIFTED])
    return dataclasses.replace(model, reason=names.printable(model.reason, MAX_REASON_CHARS), drift=drift)


def parse(entries: object) -> tuple[ServedModel, ...]:
    """Validate the ``serving`` list of a site's report, which is untrusted. Unknown keys are ignored.

    Raises:
        ValueError: If a value has the wrong type or is out of range, or a model appears twice.
    """
    if not isinstance(entries, list | tuple) or len(entries) > MAX_MODELS:
        raise ValueError(f"serving must be a list of at most {MAX_MODELS} models")
    models = tuple(map(_model, entries))
    if len({(model.project, model.alias) for model in models}) < len(models):
        raise ValueError("serving lists a model twice")
    return models


def _model(entry: object) -> ServedModel:
    if not isinstance(entry, Mapping):
        raise ValueError("a served model must be a JSON object")
    for key, rule in (("project", names.PROJECT), ("alias", names.MODEL)):
        if not rule.pattern.fullmatch(_value(entry, key, str, "")):
            raise ValueError(f"serving.{key} is not valid as {rule.what}")
    drift: Sequence[Any] | None = _value(entry, "drift", list | tuple, None)
    if drift is not None and not all(isinstance(name, str) for name in drift):
        raise ValueError("serving.drift must be a list of names")
    state = _value(entry, "state", str, "")
    model = ServedModel(
        project=entry["project"],
        alias=entry["alias"],
        active=_number(entry, "active", int, 0, MAX_VERSION),
        previous=_number(entry, "previous", int, 0, MAX_VERSION),
        latest=_number(entry, "latest", int, 0, MAX_VERSION),
        state=state if state in STATES else "",  # a newer site may have more states
        reason=_value(entry, "reason", str, ""),
        since_s=_number(entry, "since_s", int | float, 0.0, MAX_UNIX_TIME_S),
        has_traffic=_value(entry, "has_traffic", bool, False),
        requests=_number(entry, "requests", int, None, MAX_COUNT),
        errors=_number(entry, "errors", int, None, MAX_COUNT),
        p95_ms=_number(entry, "p95_ms", int | float, None, MAX_COUNT),
        drift=None if drift is None else tuple(drift),
    )
    return shortened(model)


def _value(entry: Mapping[str, Any], key: str, kind: Any, default: object) -> Any:
    value = entry.get(key)
    if value is None:
        return default
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise ValueError(f"serving.{key} has the wrong type")
    return value


def _number(entry: Mapping[str, Any], key: str, kind: Any, default: object, at_most: float) -> Any:
    value = _value(entry, key, kind, default)
    if value is not None and not 0 <= value <= at_most:  # also false for NaN
        raise ValueError(f"serving.{key} is out of range")
    return value
