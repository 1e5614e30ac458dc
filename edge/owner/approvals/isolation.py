"""Says how a site isolates custom code, for the review and for ``fl site policy check``."""

from __future__ import annotations

import contextlib
from typing import Literal

from edge.home import Home
from edge.owner.approvals import policy_gaps, store
from edge.request import asked_by
from edge.site_file import SiteFile
from fl.policy.loader import Policy
from fl.system.confinement import centre_confinement, task_confinement

_UNCONFINED = (
    "It runs with the site's own account, can read the site's keys and all its datasets, can change the policy, the "
    "approvals and the egress log, and has the network."
)


def obstacle(site: SiteFile, policy: Policy) -> str:
    """Return why custom code is not confined at a site without task pods, or an empty string."""
    if site.pods is not None:
        return ""
    return (
        'the policy sets apps.confinement = "off"' if policy.apps.confinement == "off" else task_confinement.obstacle()
    )


def describe(site: SiteFile, policy: Policy) -> str:
    """Return what is enforced on this machine."""
    if site.pods is not None:
        return "Custom code runs in a task pod, whose NetworkPolicy decides what it can reach."
    if reason := obstacle(site, policy):
        return f"Custom code is not confined, because {reason}. {_UNCONFINED}"
    loopback = "Otherwise it has only a loopback interface of its own."
    if not task_confinement.has_namespaces():
        loopback = "This account cannot create a network namespace, so training in several processes needs the network."
    grant = "whenever it asks" if policy.apps.network else "only if the owner approves that"
    return (
        f"Custom code is confined by Landlock (ABI {centre_confinement.landlock_abi()}) and seccomp. "
        "It reads its dataset, its project, the installed software and base models, and writes its own directories. "
        f"It gets the network {grant}. {loopback}"
    )


def risks(home: Home, policy: Policy, entry: store.Entry) -> dict[Literal["network", "unconfined"], str]:
    """Return a sentence for each way in which a study's code gets more than the confinement allows, by its key."""
    if not entry.scope.app:
        return {}
    site = home.site()
    if policy_gaps.UNCONFINED in entry.notes.gaps or obstacle(site, policy):
        if site.pods is not None:
            return {"unconfined": "This study runs a script that can read the site's identity for masks."}
        return {"unconfined": "This study runs unconfined code, which has the network and the site's keys and logs."}
    bundle = b""
    with contextlib.suppress(OSError):
        bundle = store.bundle_path(home, entry.scope.app).read_bytes()
    if (
        policy_gaps.LOOPBACK in entry.notes.gaps
        or asked_by(bundle, is_run_file=entry.scope.kind != "Flower app").network
    ):
        sentence = (
            "This study gets the network, and can send records to any address without an entry in the egress log."
        )
        return {"network": sentence}
    return {}
