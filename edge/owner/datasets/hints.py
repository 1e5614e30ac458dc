"""Says how to declare a dataset, which depends on whether the Helm chart or Compose runs the site."""

import os


def how_to_declare(arguments: str = "NAME PATH") -> str:
    """Return the command with these arguments, or the chart's values in a pod, whose ``datasets.toml`` is read-only."""
    if os.environ.get("FEDFLEET_NAMESPACE"):
        return "set data and datasets in the chart's values (an invitation's fl-site.yaml) or in the fleet file"
    return f"fl site dataset add {arguments}"


def how_to_reach(otherwise: str) -> str:
    """Return the hint for data that is missing or unreadable."""
    if os.environ.get("FEDFLEET_COMPOSE"):
        return "use the path in the container, such as /data, and check volumes, group_add and selinux in compose.yaml"
    return otherwise


def how_to_protect() -> str:
    """Return the hint for a writable mount below a dataset."""
    if os.environ.get("FEDFLEET_COMPOSE"):
        return "give it a read-only entry of its own under volumes in compose.yaml, or mount it read-only on the host"
    return "give it an entry of its own in the chart's data, with this mountPath, or mount it read-only on the node"
