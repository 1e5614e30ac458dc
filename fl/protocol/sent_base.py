"""Which requests use the base model that a run sends. The runner and the task must agree on this."""

from __future__ import annotations

from fl.errors import ConfigError
from fl.protocol.operations import Ping, computes, operation_of
from fl.protocol.port import Request


def needs_base(request: Request) -> bool:
    """Return whether a request gets the base. Probes and the exchange of keys must not wait for a download."""
    try:
        return computes(request) and not isinstance(operation_of(request), Ping)
    except (ConfigError, TypeError, ValueError, AttributeError):  # the task reports an invalid request
        return False
