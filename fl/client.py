"""The Python client for the control plane's REST API.

Example::

    import fl

    with fl.connect() as federation:
        model = federation.submit("run.toml", overrides={"secagg": {}}).wait().model()
        for run in federation.runs(state="active"):
            print(run.name, run.words)
"""

from typing import TYPE_CHECKING

from fl.system import package_loader

__all__ = ["Client", "DeployedRun", "Federation", "Log", "Me", "NewToken", "Verified", "connect"]

if TYPE_CHECKING:
    from server.client import Client, Log, Me, NewToken, Verified
    from server.commands.run.federation import DeployedRun, Federation, connect
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'fl.client' has no attribute {name!r}")
        module = "commands.run.federation" if name in ("DeployedRun", "Federation", "connect") else "client"
        return getattr(package_loader.import_server(f"server.{module}"), name)
