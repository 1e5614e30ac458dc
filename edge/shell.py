"""The commands that a site's owner types, which depend on whether the Helm chart or Compose runs the site."""

from __future__ import annotations

import os


def join_command() -> str:
    """Return the command that enrols a site outside Kubernetes."""
    if compose := os.environ.get("FEDFLEET_COMPOSE"):
        return f"{compose} run --rm -T fedfleet site join - < token"
    return "fl site join TOKEN"


def start_command() -> str:
    """Return the command that starts a site outside Kubernetes."""
    compose = os.environ.get("FEDFLEET_COMPOSE")
    return f"{compose} up -d" if compose else "fl site run"


def owner_command(command: str, *, has_stdin: bool = False) -> str:
    """Return an ``fl site`` command, within ``exec`` if this process runs in the site's pod or container."""
    if compose := os.environ.get("FEDFLEET_COMPOSE"):
        verb = "exec -T" if has_stdin else "exec"
        return f"{compose} {verb} fedfleet {command}"
    namespace = os.environ.get("FEDFLEET_NAMESPACE")
    pod = os.environ.get("FEDFLEET_POD_NAME")
    if not namespace or not pod:
        return command
    # A message can outlive the pod, whose name is its Deployment's with two suffixes.
    deployment = pod.rsplit("-", 2)[0]
    verb = "exec -i" if has_stdin else "exec"
    return f"kubectl -n {namespace} {verb} deployment/{deployment} -- {command}"
