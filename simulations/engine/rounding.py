"""Create the 16-bit update quantiser of a simulated site, for ``simulations.run``."""

from __future__ import annotations

from fl.aggregation.encoding import rounding_for
from fl.journal.event_log import Journal
from fl.protocol.port import Request
from fl.runfile import RunConfig
from fl.worker.error_feedback import DIRECTORY, ErrorFeedback


def simulated_rounder(config: RunConfig, journal: Journal, site: str, request: Request) -> ErrorFeedback | None:
    """Return the site's quantiser, if any. Its error-feedback state is stored in the journal, to allow resuming."""
    rounding = rounding_for(config, journal, site, request)
    return ErrorFeedback(rounding, journal.directory / DIRECTORY / site) if rounding else None
