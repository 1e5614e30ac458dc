"""Lists what the upgrade will change at a site. It writes nothing, so the earlier release may still be running."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from edge.home import Home
from edge.owner import closed_policy
from edge.owner.approvals import states, store
from edge.reports import closed_keys, dataset_check, policy_report
from edge.runner.executors.pods import network_probe
from edge.status import console_users, isolation
from edge.upgrade import approvals, console_tokens, policy, remains, replies
from fl.commands.upgrade_findings import Finding
from fl.config import read_toml
from fl.errors import FLError
from fl.policy.loader import Policy

_REPEAT = "correct what stops the site, and repeat this command"


def findings(home: Home) -> Iterator[Finding]:
    """Yield the effects of this release on a state directory.

    Raises:
        ConfigError: If it is not a site's.
    """
    if not home.site_file.exists():
        home.site()
    try:
        replies.refuse_unsent(home)
    except FLError as err:
        yield Finding("stops", "outbox", err.message_with_hint)
    if console_tokens.endless_users(home):
        detail = f"its tokens expire after {console_users.TOKEN_DAYS:.0f} days; see fl site console user renew"
        yield Finding("changes", "console", detail)
    yield Finding("unchecked", "runs", "only the centre has the runs that have not reached this site")
    try:
        yield from _under_owners_files(home)
    except FLError as err:
        yield Finding("stops", "site", err.message_with_hint)
        yield Finding("unchecked", "studies and datasets", _REPEAT)


def _under_owners_files(home: Home) -> Iterator[Finding]:
    if pods := home.site().pods:
        yield Finding("unchecked", "task images", "each needs this release too")
        yield from _task_pods(home, pods)
    is_due = remains.has_unrecorded_policy(home)
    if is_due and policy.is_lost(home):
        yield Finding("stops", "policy", f"{home.policy} was lost, so the site refuses all work; restore it")
        yield Finding("unchecked", "studies and datasets", _REPEAT)
        return
    rules = Policy.from_file(home.policy)
    offered = policy_report.offered_data(home)
    former = closed_policy.former_tables(home) if closed_policy.is_unacknowledged(home) else None
    if former is not None and (closed := closed_keys.find(former, offered)):
        for key in closed.keys:
            yield Finding("changes", f"policy {key.key}", f"no longer allows {key.allows}; see fl site policy check")
    yield from _studies(home, rules, are_dormant=is_due and policy.has_dormant_approvals(home))
    if offered:
        yield from _datasets(home)


def _task_pods(home: Home, pods: Path) -> Iterator[Finding]:
    subject = "custom code in task pods"
    try:
        keys = read_toml(pods)
    except FLError as err:
        yield Finding("unchecked", subject, f"it needs an enforced NetworkPolicy; {err.message}")
        return
    if keys.get("require_network_policy") is False:
        return
    if isolation.is_unenforced(home, home.site()):
        yield Finding("stops", subject, f"{isolation.UNENFORCED}; {isolation.FIX}")
    elif not (keys.get("probe_port") or os.environ.get(network_probe.PORT_VARIABLE)):
        yield Finding("changes", subject, f"it is refused unless the pod tests its isolation; {isolation.UNKNOWN_FIX}")


def _studies(home: Home, rules: Policy, *, are_dormant: bool) -> Iterator[Finding]:
    without_coverage = {entry.id for entry in approvals.without_coverage(home)}
    for study in states.describe(home, rules, store.entries(home), may_write=False):
        subject = f"study {study.id} {study.title}".rstrip()
        if study.needs_decision:
            yield Finding("waits", subject, " ".join(study.reasons) or study.label)
        elif study.state == "approved" and are_dormant:
            yield Finding("waits", subject, "approvals were off, so this one needs confirming")
        elif study.id in without_coverage:
            detail = "the upgrade derives what its approval covers; then run fl site study list --unconfirmed"
            yield Finding("unchecked", subject, detail)


def _datasets(home: Home) -> Iterator[Finding]:
    for finding in dataset_check.check(home):
        subject = f"dataset {finding.dataset}"
        if finding.status == "skipped" or (finding.status == "failed" and finding.check in ("path", "mount")):
            yield Finding("unchecked", subject, f"its files were not read: {finding.detail}")
        elif finding.status == "failed":
            yield Finding("stops", subject, f"{finding.check}: {finding.detail}")
        elif finding.status == "warning" and finding.check == "data":
            yield Finding("changes", subject, finding.detail)
