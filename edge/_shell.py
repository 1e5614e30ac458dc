"""Writes a command as the site's owner types it, which depends on whether the Helm chart runs the site."""

from __future__ import annotations

import os


def owner_command(command: str, *, has_stdin: bool = False) -> str:
    """Return an ``fl site`` command, within ``kubectl exec`` if this process runs in the site's pod."""
    namespace = os.environ.get("FEDFLEET_NAMESPACE")
    pod = os.environ.get("FEDFLEET_POD_NAME")
    if not namespace or not pod:
        return command
    # A message can outlive the pod, whose name is its Deployment's with two suffixes.
    deployment = pod.rsplit("-", 2)[0]
    verb = "exec -i" if has_stdin else "exec"
    return f"kubectl -n {namespace} {verb} deployment/{deployment} -- {command}"
