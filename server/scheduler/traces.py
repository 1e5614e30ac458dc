"""Export runs as OpenTelemetry traces: one trace per run, with spans for rounds and for the sites' and server's work.

The run controller passes in journal records, and a span is created when a record marks the end of an activity. Span IDs
are hashes of what they describe, so a record replayed after a crash yields the same span. Tracing is off unless the
standard environment variables set an endpoint (https://opentelemetry.io/docs/specs/otel/protocol/exporter/).
"""

from __future__ import annotations

import dataclasses
import hashlib
import logging
import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fl.journal import events
from fl.journal.state import Record
from fl.system.installation import installing

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.trace.export import SpanExporter

    from server.scheduler.ingest import JournalSummary

ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
SUPPORTED_PROTOCOL = "http/protobuf"
NS_PER_SECOND = 1_000_000_000

log = logging.getLogger(__name__)

Attribute = str | int | float | bool


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """A finished activity, before conversion to an OpenTelemetry span."""

    name: str
    key: str
    """Unique within the run; empty for the run's root span."""
    parent: str | None
    """Key of the parent span; ``None`` for the root span."""
    start_s: float
    """Unix time in seconds."""
    end_s: float
    attributes: dict[str, Attribute]
    error: str = ""
    """Failure reason; empty on success."""


def spans(run: str, project: str, records: Sequence[Record], seen: JournalSummary) -> Iterator[Span]:
    """Yield a span for each activity that these journal records end."""
    for record in records:
        end_s, attributes = record.time.timestamp(), dict[str, Attribute]()
        match record.event:
            case events.UpdateLanded() as event:
                attributes = {"site": event.site, "attempt": event.attempt, "examples": event.num_examples}
                yield _part("train", record, event.round, event.waited_s, {**attributes, "bytes": event.size_bytes})
            case events.EvaluationLanded() as event:
                attributes = {"site": event.site, "examples": event.num_examples}
                yield _part("evaluate", record, event.round, event.waited_s, attributes)
            case events.ReplyLanded() as event:
                attributes = {"site": event.site, "bytes": event.size_bytes}
                yield _part(event.message_type, record, event.round, event.waited_s, attributes)
            case events.ReplyFailed() as event:
                attributes = {"site": event.site, "attempt": event.attempt, "code": event.code}
                yield _part(event.phase, record, event.round, event.waited_s, attributes, event.reason)
            case events.StageClosed() as event:
                attributes = {"attempt": event.attempt, "sites": len(event.sites)}
                yield _part(f"secagg {event.stage}", record, event.round, event.waited_s, attributes)
            case events.SumLanded() as event:
                attributes = {
                    "attempt": event.attempt,
                    "survivors": len(event.survivors),
                    "dropped": len(event.dropped),
                }
                yield _part("secagg sum", record, event.round, event.waited_s, attributes)
            case events.RoundCommitted() as event:
                attributes = {"round": event.round, "examples": event.num_examples, "model": event.model_digest}
                yield _part("fold", record, event.round, event.fold_s, {"examples": event.num_examples})
                start_s = seen.opened_s.get(event.round, end_s)
                yield Span(f"round {event.round}", _round(event.round), "", start_s, end_s, attributes)
            case events.RoundAbandoned() as event:
                attributes = {"attempt": event.attempt, "landed": event.landed, "quorum": event.quorum}
                start_s = seen.opened_s.get(event.round, end_s)
                yield _part("attempt", record, event.round, end_s - start_s, attributes, event.because)
            case events.RunEnded() as event:
                attributes = {"run": run, "project": project, "status": event.status}
                error = event.reason if event.status == "failed" else ""
                yield Span(f"run {run}", "", None, seen.created_s or end_s, end_s, attributes, error)


def _part(
    name: str, record: Record, number: int, took_s: float, attributes: dict[str, Attribute], error: str = ""
) -> Span:
    """Build a child span of a round. The record's time is the span's end."""
    end_s = record.time.timestamp()
    attributes = {"round": number, **attributes}
    return Span(
        name, f"{record.seq} {name}", _round(number) if number else "", end_s - took_s, end_s, attributes, error
    )


def _round(number: int) -> str:
    return f"round {number}"


class Traces:
    """Exports spans in the background, so that an unavailable collector loses spans but never delays a round.

    Args:
        exporter: Defaults to OTLP over HTTP, configured from the environment.
    """

    def __init__(self, exporter: SpanExporter | None = None) -> None:
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        if exporter is None:
            from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

            exporter = OTLPSpanExporter()
        found = Resource.create()  # OTEL_SERVICE_NAME, OTEL_RESOURCE_ATTRIBUTES
        is_named = not str(found.attributes["service.name"]).startswith("unknown_service")
        self._resource = found if is_named else found.merge(Resource({"service.name": "fedfleet"}))
        self._processor = BatchSpanProcessor(exporter)

    def send(self, run: str, project: str, records: Sequence[Record], seen: JournalSummary) -> None:
        """Queue the spans of these records for export. This takes microseconds per record."""
        for span in spans(run, project, records, seen):
            self._processor.on_end(self._readable(run, span))

    def close(self) -> None:
        """Flush the queued spans, waiting a few seconds at most."""
        self._processor.shutdown()  # type: ignore[no-untyped-call]

    def _readable(self, run: str, span: Span) -> ReadableSpan:
        from opentelemetry.sdk.trace import ReadableSpan
        from opentelemetry.trace import SpanContext, Status, StatusCode, TraceFlags

        def context(key: str) -> SpanContext:
            trace_id, span_id = _number(16, run), _number(8, run, key)
            return SpanContext(trace_id, span_id, is_remote=False, trace_flags=TraceFlags(TraceFlags.SAMPLED))

        return ReadableSpan(
            span.name,
            context=context(span.key),
            parent=None if span.parent is None else context(span.parent),
            resource=self._resource,
            attributes={f"fl.{name}": value for name, value in span.attributes.items()},
            status=Status(StatusCode.ERROR, span.error) if span.error else Status(StatusCode.OK),
            start_time=int(span.start_s * NS_PER_SECOND),
            end_time=int(span.end_s * NS_PER_SECOND),
        )


def from_environment() -> Traces | None:
    """Create the exporter if the environment sets an OTLP endpoint. Without the OpenTelemetry SDK, only warn."""
    variable = next((name for name in ENDPOINTS if os.environ.get(name)), None)
    if variable is None or os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return None
    protocol = next((os.environ[name] for name in PROTOCOLS if os.environ.get(name)), SUPPORTED_PROTOCOL)
    if protocol != SUPPORTED_PROTOCOL:
        log.warning(
            "traces are sent as %s, not as %s: use the collector's HTTP port, 4318", SUPPORTED_PROTOCOL, protocol
        )
    try:
        return Traces()
    except ModuleNotFoundError as err:
        log.warning(
            "tracing is off: %s is set, but %s is not installed; %s", variable, err.name, installing.command("otel")
        )
        return None


def _number(size: int, *parts: str) -> int:
    return int.from_bytes(hashlib.sha256("\0".join(parts).encode()).digest()[:size], "big")
