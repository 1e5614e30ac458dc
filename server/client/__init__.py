"""Python client for the control plane's REST API.

Start at ``client``. A new route's method goes in the module of its resource, such as ``runs``, and its keyword
arguments in ``parameters``. ``connection`` is the HTTP layer.
"""

from typing import TYPE_CHECKING

from server import views
from server.client.admin import Verified
from server.client.client import Client, server_url
from server.client.connection import Me
from server.client.runs import Log, RunState

__all__ = ["Client", "Log", "Me", "NewToken", "RunState", "Verified", "server_url"]

if TYPE_CHECKING:
    from server.views.model.models import NewToken
else:

    def __getattr__(name: str) -> object:
        """Import ``NewToken`` on first use; see ``server.views``."""
        if name != "NewToken":
            raise AttributeError(name)
        return views.models.NewToken
