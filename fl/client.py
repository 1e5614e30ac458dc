"""The Python client for the control plane's REST API.

Example::

    from pathlib import Path

    from fl.client import Client

    with Client.of_home(Path(".fedfleet/server")) as client:
        for run in client.runs(state="active"):
            print(run.name, run.words)
"""

from typing import TYPE_CHECKING

from fl.system import package_loader

__all__ = ["Client", "Log", "Me", "NewToken", "Verified"]

if TYPE_CHECKING:
    from server.client import Client, Log, Me, NewToken, Verified
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'fl.client' has no attribute {name!r}")
        return getattr(package_loader.import_server("server.client"), name)
