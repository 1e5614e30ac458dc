"""Parses the control plane's server-sent events for ``server.client``."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping
from typing import Any


@dataclasses.dataclass(frozen=True, slots=True)
class Event:
    """A live event from the control plane."""

    topic: str
    """Special topics: ``again`` (events were missed), ``alive`` (keep-alive), ``away`` (connection lost)."""
    facts: Mapping[str, Any]


def parse_events(lines: Iterator[str]) -> Iterator[tuple[str, Event]]:
    """Parse lines into pairs of id and event; an event without data is a keep-alive."""
    number, topic, data = "", "message", ""
    for line in lines:
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        match field:
            case "id":
                number = value
            case "event":
                topic = value
            case "data":
                data += value
            case "" if not line:
                yield number, Event(topic, json.loads(data)) if data else Event("alive", {})
                number, topic, data = "", "message", ""
