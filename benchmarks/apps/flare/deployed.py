"""Runs a recipe on a provisioned server and clients of NVIDIA FLARE 2.9, which use mutual TLS."""

import json
from collections.abc import Sequence
from importlib import resources
from pathlib import Path
from typing import Any

SERVER_PORT = 8002


def execute(recipe: Any, sites: int, ports: Sequence[int] = ()) -> None:
    """With ``ports``, each site reaches the server through its own."""
    from nvflare.recipe import PocEnv

    project = _write_project(ports) if ports else ""
    environment = PocEnv(num_clients=sites, project_conf_path=project, extra={"login_timeout": 120})
    run = recipe.execute(environment)
    (path,) = Path(environment.poc_workspace).glob("*/prod_00/site-1/startup/fed_client.json")
    client = json.loads(path.read_text())["client"]
    if client["connection_security"] != "mtls":
        raise RuntimeError(f"{path} does not use mutual TLS")
    run.get_result()


def _write_project(ports: Sequence[int]) -> str:
    """Write FLARE's default project with other clients, and return the file's path."""
    import yaml

    project = yaml.safe_load((resources.files("nvflare.lighter") / "dummy_project.yml").read_text())
    admin = next(it for it in project["participants"] if it.get("role") == "project_admin")
    project["participants"] = [admin, {"name": "server", "type": "server", "org": admin["org"]}]
    for number, port in enumerate(ports, 1):
        site = {"name": f"site-{number}", "type": "client", "org": admin["org"]}
        project["participants"].append(site | {"connect_to": {"host": "localhost", "port": port}})
    path = Path("project.yml").absolute()
    path.write_text(yaml.safe_dump(project))
    return str(path)
