"""Chooses how a site rounds its update to 16 bits or fewer, and whether it feeds back its last rounding error."""

from __future__ import annotations

from fl.aggregation import thin_rounds
from fl.aggregation.site_state import last_aggregated
from fl.journal.event_log import Journal
from fl.protocol.operations import asks_for_update
from fl.protocol.port import Request
from fl.protocol.rounding import Encoding, Rounding
from fl.runfile import RunConfig
from fl.secagg.profiles import profile_named


def encoding_of(config: RunConfig) -> Encoding | None:
    """Return the encoding of a run's updates; ``None`` for 32 bits."""
    if config.secagg and config.secagg.is_thin:
        return "thin"
    if config.secagg:
        return "packed16" if config.secagg.profile == "packed16" else None
    return None if config.round.encoding == "float32" else config.round.encoding


def rounding_for(config: RunConfig, journal: Journal, site: str, request: Request) -> Rounding | None:
    """Return the rounding instruction to send with a request; ``None`` unless it asks for a rounded update."""
    encoding = encoding_of(config)
    if encoding is None or not asks_for_update(request):
        return None
    previous = last_aggregated(journal.state, site, request.round - 1, first_round=request.round - 1)
    return Rounding(encoding=encoding, round=request.round, previous=previous)


def bytes_per_parameter(config: RunConfig, journal: Journal, request: Request) -> int:
    """Return the size of an element of the update that a request asks for."""
    encoding = encoding_of(config)
    if encoding is None or not asks_for_update(request):
        return 4
    if encoding != "thin":
        return 2
    attempts = journal.state.round(request.round).opened
    return profile_named(thin_rounds.profile_of(journal.state, attempts[-1])).dtype.itemsize if attempts else 4
