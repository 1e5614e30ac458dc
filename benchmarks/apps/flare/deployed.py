"""Runs a recipe on a provisioned server and clients of NVIDIA FLARE 2.9, which use mutual TLS."""

import json
from pathlib import Path
from typing import Any


def execute(recipe: Any, sites: int) -> None:
    from nvflare.recipe import PocEnv

    environment = PocEnv(num_clients=sites, extra={"login_timeout": 120})
    run = recipe.execute(environment)
    (path,) = Path(environment.poc_workspace).glob("*/prod_00/site-1/startup/fed_client.json")
    client = json.loads(path.read_text())["client"]
    if client["connection_security"] != "mtls":
        raise RuntimeError(f"{path} does not use mutual TLS")
    run.get_result()
