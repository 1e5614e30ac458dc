"""Wraps Flower's private run, node and simulation APIs for the simulation of Flower apps."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, cast

from flwr.app import Context, Message, RecordDict, UserConfig
from flwr.app.message import make_message
from flwr.clientapp import ClientApp
from flwr.common.constant import SUPERLINK_NODE_ID
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp import ServerApp
from flwr.supercore.run import Run

from fl.flower.wire.apps import Project
from fl.flower.wire.messages import identity

__all__ = ["SUPERLINK_NODE_ID", "NodeInfo", "Run", "make_message"]


def entries(record: Any) -> dict[str, Any]:
    """Return a record's underlying dictionary. Writing to it skips the validation of each list element."""
    return cast(dict[str, Any], vars(record)["_data"])


def set_source(message: Message, node_id: int) -> None:
    """Change a message's sender."""
    vars(message.metadata)["_src_node_id"] = node_id


def run_with_ray(
    apps: tuple[ServerApp, ClientApp],
    *,
    sites: int,
    run: Run,
    project: tuple[Path, Project] | None,
    config: UserConfig,
    workers: int,
    gpus: float = 0.0,
) -> Context:
    """Run an app through Flower's own simulation.

    Args:
        apps: The ServerApp, or a wrapper of it, and the ClientApp.
        sites: Number of sites.
        run: The run's id and run config overrides.
        project: The app's directory and settings, from which the clients get their run config.
        config: The ServerApp's run config.
        workers: Number of CPUs that Ray may use, one per client. Flower ignores it if Ray is already connected.
        gpus: GPUs per client.

    Returns:
        The ServerApp's context at the end.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    from flwr.simulation.run_simulation import _run_simulation
    from flwr.supercore.telemetry import EventType

    server_app, client_app = apps
    directory, settings = project or (None, None)
    run.primary_task_id, run.federation_id = 1, "@none/default"
    with identity(run.run_id, SUPERLINK_NODE_ID):
        return _run_simulation(
            num_supernodes=sites,
            exit_event=EventType.PYTHON_API_RUN_SIMULATION_LEAVE,
            server_app=server_app,
            client_app=client_app,  # given a reference that it cannot load, Flower leaves the ServerApp waiting forever
            app_dir=str(directory) if directory else "",
            is_app=settings is not None,
            server_app_context=Context(run.run_id, SUPERLINK_NODE_ID, {}, RecordDict(), dict(config)),
            run=run,
            backend_config={"init_args": {"num_cpus": workers}, "client_resources": {"num_cpus": 1, "num_gpus": gpus}},
        ).context
