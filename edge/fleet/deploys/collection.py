"""What ``fl fleet logs`` collects on a host: pods, events, Helm history and systemd units, no secrets."""

from __future__ import annotations

import shlex

from edge.fleet.desired_state import DesiredState


def commands(wanted: DesiredState, *, since: str, lines: int) -> dict[str, str]:
    """Return shell commands, keyed by the name of the file that stores their output.

    Args:
        wanted: The site's desired state.
        since: Maximum age in the format of ``kubectl logs --since``, such as ``1h``.
        lines: Maximum lines per log.
    """
    site, kubectl = wanted.site, wanted.kubectl
    namespace = f"-n {shlex.quote(site.namespace)}"
    selector = f"-l app.kubernetes.io/instance={shlex.quote(site.release_name)}"
    by_file = {
        "pods.txt": f"{kubectl} get pods {namespace} -o wide",
        "events.txt": f"{kubectl} get events {namespace} --sort-by=.lastTimestamp",
        "pods.log": f"{kubectl} logs {namespace} {selector} --all-containers --prefix --since={shlex.quote(since)} "
        f"--tail={lines}",
        "release.txt": f"{wanted.helm} history {shlex.quote(site.release_name)} {namespace}",
    }
    for unit in wanted.distro.units:
        by_file[f"{unit}.log"] = f"journalctl -u {unit} -n {lines} --no-pager"
    return by_file
