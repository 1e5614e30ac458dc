"""Extracts what the journal records from a Flower app's messages: phases, sizes, metrics and errors.

Metric names, values and error reasons come from sites and are untrusted, so each is bounded here.
"""

from __future__ import annotations

import dataclasses
import math
import numbers
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from flwr.app import ArrayRecord, Message, RecordDict

from fl.flower.wire.messages import FAILURES, reason_of
from fl.metrics import main_metric
from fl.protocol.port import Failure
from fl.system.text import one_line as collapsed

MAX_METRICS = 64
"""Metric names that are recorded per run for each site, and for each kind of aggregated metrics."""
MAX_LIST_LENGTH = 16
"""A list of up to this many numbers is recorded as ``name[0]``, ``name[1]`` and so on."""
MAX_REASON_LENGTH = 500
MAX_EXAMPLES = 2**31 - 1
"""The largest count that the centre's store holds. A reply with another count has no weight."""
MIN_VALUE, MAX_VALUE = 1e-45, 3.5e38
METRIC_NAME = re.compile(r"\w[\w .:/@%+()\[\]-]{0,63}")
EXAMPLE_COUNTS = ("num-examples", "num_examples")
LEGACY_METRICS = ("fitres.metrics", "evaluateres.metrics")
"""The ConfigRecords in which Flower's legacy clients return metrics."""
LEGACY_STATUS = ("fitres.status", "evaluateres.status", "getparametersres.status", "getpropertiesres.status")
SECAGG_PLUS = "secaggplus_configs"
"""The ConfigRecord in every message of Flower's own secure aggregation."""
SECAGG_PLUS_STAGES = {"setup": "advertise", "share_keys": "share", "collect_masked_vectors": "mask", "unmask": "unmask"}
"""Its stages, with the names of the corresponding stages in ``fl.secagg``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Measurements:
    """Metrics that are safe to record; ``is_complete`` is false if others were left out."""

    num_examples: int
    metrics: dict[str, float]
    is_complete: bool = True


def phase_of(message: Message) -> str:
    """Return ``train``, ``secagg``, ``evaluate``, ``initialise`` or ``query``."""
    category = message.metadata.message_type.partition(".")[0]
    if category == "train":
        return "secagg" if stage_of(message) else "train"
    return {"evaluate": "evaluate", "get_parameters": "initialise"}.get(category, "query")


def stage_of(message: Message) -> str:
    """Return the stage of a message of Flower's SecAgg+ workflow; empty for any other message."""
    record = _content(message).config_records.get(SECAGG_PLUS)
    return SECAGG_PLUS_STAGES.get(str(record.get("stage")), "") if record else ""


def model_of(message: Message) -> ArrayRecord | None:
    """Return the largest ArrayRecord of a message."""
    return max(_content(message).array_records.values(), key=_array_bytes, default=None)


def size_bytes(message: Message) -> int:
    """Return the size of a message's arrays and values, without Flower's framing."""
    content = _content(message)
    values: list[Mapping[str, object]] = [*content.metric_records.values(), *content.config_records.values()]
    return sum(map(_array_bytes, content.array_records.values())) + sum(
        len(name) + _value_bytes(value) for record in values for name, value in record.items()
    )


def failure_of(reply: Message) -> Failure | None:
    """Return a reply's error, or the status of a legacy client's result if it is not OK."""
    if reply.has_error():
        reason = reason_of(reply.error)
        text = one_line(reason.text) or "no reason given"
        return Failure.of(FAILURES.get(reply.error.code, "flower_error"), dataclasses.replace(reason, text=text))
    for name in LEGACY_STATUS:
        if (status := _content(reply).config_records.get(name)) and status.get("code"):
            return Failure(code="status", reason=one_line(str(status.get("message", ""))) or "its status is not OK")
    return None


def measure_reply(reply: Message) -> Measurements:
    """Return the metrics of all MetricRecords of a reply. A name that is already taken gets its record's as prefix."""
    content = _content(reply)
    legacy = {name: content.config_records[name] for name in LEGACY_METRICS if name in content.config_records}
    records: dict[str, Mapping[str, object]] = {**content.metric_records, **legacy}
    values: dict[str, object] = {}
    for record_name, record in records.items():
        for name, value in record.items():
            is_taken = name in values and values[name] != value
            values[f"{record_name}.{name}" if is_taken else name] = value
    return measure(values)


def measure(values: Mapping[str, object]) -> Measurements:
    """Return the number of examples and the numeric values. NaN and infinity remain, because they show divergence."""
    num_examples, metrics, is_complete = 0, dict[str, float](), True
    for name, value in _flatten(values.items()):
        if name in EXAMPLE_COUNTS:
            num_examples = num_examples or (int(value) if value is not None and 0 <= value <= MAX_EXAMPLES else 0)
        elif value is not None and METRIC_NAME.fullmatch(name):
            metrics[name] = value
        else:
            is_complete = False
    if len(metrics) > MAX_METRICS:
        included = list(dict.fromkeys([*main_names(metrics), *metrics]))[:MAX_METRICS]
        metrics, is_complete = {name: metrics[name] for name in included}, False
    return Measurements(num_examples, metrics, is_complete)


def main_names(names: Collection[str]) -> list[str]:
    """Return the names of the loss and the accuracy, which other metrics must not displace."""
    return [name for name in (main_metric("loss", names), main_metric("accuracy", names)) if name]


def one_line(text: str) -> str:
    """Return text as one bounded line without control characters."""
    return collapsed(text[: 8 * MAX_REASON_LENGTH], MAX_REASON_LENGTH, unprintable="?")


def _flatten(items: Iterable[tuple[str, object]]) -> Iterator[tuple[str, float | None]]:
    """Yield each number, and ``None`` for a list that is too long. Text and flags are not metrics."""
    for name, value in items:
        if isinstance(value, list) and len(value) > MAX_LIST_LENGTH:
            yield name, None
        elif isinstance(value, list):
            yield from _flatten((f"{name}[{index}]", item) for index, item in enumerate(value))
        elif not isinstance(value, bool) and isinstance(value, numbers.Real):
            yield name, _in_range(value)


def _in_range(value: Any) -> float:
    """Limit a number to the range of float32, so that sums, differences and chart axes cannot overflow."""
    if abs(value) > MAX_VALUE:
        return math.inf if value > 0 else -math.inf
    return 0.0 if abs(value) < MIN_VALUE else float(value)


def _content(message: Message) -> RecordDict:
    return message.content if message.has_content() else RecordDict()


def _array_bytes(record: ArrayRecord) -> int:
    return sum(len(array.data) for array in record.values())


def _value_bytes(value: object) -> int:
    if isinstance(value, list):
        return sum(map(len, value)) if value and isinstance(value[0], str | bytes) else 8 * len(value)
    return len(value) if isinstance(value, str | bytes) else 8
