"""Warns the owner of what will run out: approvals, console tokens, privacy budgets, disk space and the cluster's CA.

``fl site status`` shows the warnings, and the link logs them daily. See ``docs/reference/lifetimes.md``.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import logging
import shlex
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from cryptography import x509

from edge.home import Home
from edge.owner.approvals import store
from edge.reports.privacy_budget import dataset_budgets
from edge.status import console_users
from fl.console import human_bytes
from fl.errors import FLError
from fl.policy.privacy import PrivacyPolicy
from fl.policy.reloading import current
from fl.privacy.cost import rho_of
from fl.privacy.ledger import LedgerState, ledger_path
from fl.system.files import disk, partial_files

log = logging.getLogger(__name__)

DAY_S = 86_400.0
LOG_INTERVAL_S = DAY_S
APPROVAL_WARNING_S = 30 * DAY_S
APPROVAL_WARNING_SHARE = 0.25
"""The most of an approval's life in which it is reported."""
STUDY_IN_USE_S = 35 * DAY_S
"""How long after its last request a study counts as in use. It covers a monthly schedule."""
BUDGET_WARNING_SHARE = 0.8
CLUSTER_CA = Path("/var/run/secrets/kubernetes.io/serviceaccount/ca.crt")
CLUSTER_CA_WARNING_SHARE = 0.05
"""Half a year, for the ten years of K3s and MicroK8s."""
STATE_DIRECTORIES = (
    ".",
    "app-state/*",
    "approvals/**",
    "certificates",
    "egress",
    "inbox/**",
    "keys",
    "notify",
    "outbox",
    "secagg/**",
    "studies",
)


def warnings(home: Home, now_s: float) -> list[str]:
    """Return each warning with its command."""
    lines: list[str] = []
    for source in (
        _approvals(home, now_s),
        _console_tokens(home, now_s),
        _budgets(home),
        _disk(home),
        _cluster_ca(now_s),
    ):
        with contextlib.suppress(FLError, OSError):  # other checks report an invalid policy or ledger
            lines.extend(source)
    return lines


async def log_daily(home: Home) -> None:
    """Log the warnings and remove the remains of killed writes, now and once a day, until cancelled."""
    while True:
        await asyncio.to_thread(partial_files.remove_abandoned, home.path, STATE_DIRECTORIES, time.time())
        for warning in await asyncio.to_thread(warnings, home, time.time()):
            log.warning("%s", warning)
        await asyncio.sleep(LOG_INTERVAL_S)


def approval_ends_s(home: Home, now_s: float) -> float:
    """Return the earliest expiry of which the owner is warned, for the centre; 0 without one."""
    return min((until_s for _, until_s in ending_approvals(home, now_s)), default=0.0)


def ending_approvals(home: Home, now_s: float) -> list[tuple[str, float]]:
    """Return the id and expiry of each study that is in use and will soon need a new approval, the earliest first."""
    ending = []
    for entry in store.entries(home):
        decision = entry.decision
        if decision is None or entry.state(now_s) != "approved" or entry.standing == "allowed":
            continue
        warning_s = min(APPROVAL_WARNING_S, APPROVAL_WARNING_SHARE * (decision.until_s - decision.at_s))
        if decision.until_s - now_s < warning_s and now_s - entry.last_s < STUDY_IN_USE_S:
            ending.append((entry.id, decision.until_s))
    return sorted(ending, key=lambda approval: approval[1])


def _approvals(home: Home, now_s: float) -> Iterator[str]:
    for study, until_s in ending_approvals(home, now_s):
        until = datetime.datetime.fromtimestamp(until_s, datetime.UTC)
        yield (
            f"the approval of study {study} expires on {until:%Y-%m-%d at %H:%M} UTC; "
            f"to extend it: fl site study approve {study} --until DATE"
        )


def _console_tokens(home: Home, now_s: float) -> Iterator[str]:
    for user in console_users.needing_renewal(home, now_s):
        yield (
            f"the console token of {user.name} {user.describe_expiry(now_s)}; "
            f"remove the user, or run: fl site console user renew {shlex.quote(user.name)}"
        )


def ledgers_in_use(home: Home) -> Iterator[tuple[str, Path]]:
    """Yield each population that has a dataset and a ledger, with the ledger's path."""
    for population in sorted(set(dataset_budgets(home).values()) or {""}):
        path = ledger_path(home.secagg, population)
        if path.exists():
            yield population, path


def spent_share(privacy: PrivacyPolicy, state: LedgerState) -> float:
    """Return the spent share of a budget. It is of ρ, because equal runs add equally to ρ, but not to ε."""
    assert privacy.epsilon
    return state.rho_of(privacy.protects) / rho_of(privacy.epsilon, privacy.delta)


def _budgets(home: Home) -> Iterator[str]:
    privacy = current(home.policy).privacy
    if not privacy.epsilon:
        return
    for population, path in ledgers_in_use(home):
        share = spent_share(privacy, privacy.ledger(path).read())
        if share >= BUDGET_WARNING_SHARE:
            owner = f"population {population}" if population else "this site"
            yield (
                f"{owner} has spent {100 * share:.0f} % of its privacy budget, and runs that exceed it are refused; "
                "see fl site privacy, and for data of new people fl site privacy new"
            )


def _cluster_ca(now_s: float) -> Iterator[str]:
    try:
        authorities = x509.load_pem_x509_certificates(CLUSTER_CA.read_bytes())
    except (OSError, ValueError):  # outside a pod
        return
    newest = max(authorities, key=lambda authority: authority.not_valid_after_utc)
    ends = newest.not_valid_after_utc
    life_s = (ends - newest.not_valid_before_utc).total_seconds()
    if ends.timestamp() - now_s < CLUSTER_CA_WARNING_SHARE * life_s:
        yield (
            f"the cluster's CA expires on {ends:%Y-%m-%d}, and no pod starts after that; follow the distribution's "
            "guide to k3s certificate rotate-ca, or to microk8s refresh-certs --cert ca.crt"
        )


def _disk(home: Home) -> Iterator[str]:
    usage = shutil.disk_usage(home.path)
    if disk.level(usage.free, usage.total) != "good":
        yield (
            f"only {human_bytes(usage.free)} of disk space left; enlarge the volume, or delete old results with "
            f"fl site state delete RUN and in {home.path / 'runs'}"
        )
