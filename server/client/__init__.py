"""The control room's API for Python programs."""

from typing import TYPE_CHECKING

from server import views
from server.client.client import Client, Log, Me, T, Verified, server_url

if TYPE_CHECKING:
    from server.views.models import NewToken
else:

    def __getattr__(name: str) -> object:
        if name != "NewToken":
            raise AttributeError(name)
        return views.models.NewToken


__all__ = ["Client", "Log", "Me", "NewToken", "T", "Verified", "server_url"]
