"""The control room's API for Python programs."""

from typing import TYPE_CHECKING

from server.client.client import Client, Log, Me, T, Verified, server_url

if TYPE_CHECKING:
    from server.views.models import NewToken
else:
    from server.client.client import __getattr__ as __getattr__

__all__ = ["Client", "Log", "Me", "NewToken", "T", "Verified", "server_url"]
