"""Python client for the control plane's REST API."""

from typing import TYPE_CHECKING

from server.client.client import Client, Log, Me, RunState, T, Verified, server_url

if TYPE_CHECKING:
    from server.views.model.models import NewToken
else:
    from server.client.client import __getattr__ as __getattr__

__all__ = ["Client", "Log", "Me", "NewToken", "RunState", "T", "Verified", "server_url"]
