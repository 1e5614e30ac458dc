"""Chooses how a site rounds its update to 16 bits, and whether it feeds back its last rounding error."""

from __future__ import annotations

from fl.aggregation.site_state import last_aggregated
from fl.journal.event_log import Journal
from fl.protocol.operations import asks_for_update
from fl.protocol.port import Request
from fl.protocol.rounding import Encoding, Rounding
from fl.runfile import RunConfig


def encoding_of(config: RunConfig) -> Encoding | None:
    """Return the 16-bit encoding of a run's updates; ``None`` for 32 bits."""
    if config.secagg:
        return "packed16" if config.secagg.profile == "packed16" else None
    return None if config.round.encoding == "float32" else config.round.encoding


def rounding_for(config: RunConfig, journal: Journal, site: str, request: Request) -> Rounding | None:
    """Return the rounding instruction to send with a request; ``None`` unless it asks for a 16-bit update."""
    encoding = encoding_of(config)
    if encoding is None or not asks_for_update(request):
        return None
    previous = last_aggregated(journal.state, site, request.round - 1, first_round=request.round - 1)
    return Rounding(encoding=encoding, round=request.round, previous=previous)
