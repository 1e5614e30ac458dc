"""Installs a site's first policy when it joins. An existing or lost policy, or an enrolled site, is never changed."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shlex
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.owner import closed_policy
from edge.owner.egress.reader import Reader
from edge.reports import policy_report
from fl.config.toml import read_text
from fl.errors import ConfigError, FLError
from fl.policy import loss
from fl.policy.loader import Policy
from fl.policy.reloading import current
from fl.policy.signatures import check_signature, pinned_key, signature_path
from fl.policy.templates import PRESETS
from fl.system.files import write_atomic

IGNORED = "--policy is ignored, because enrolment never changes a site's policy"


@dataclasses.dataclass(frozen=True, slots=True)
class FirstPolicy:
    """A validated policy file, with its signature if it has one."""

    content: bytes
    signature: bytes | None = None


def read(choice: str | None, home: Home) -> FirstPolicy | None:
    """Validate ``--policy PRESET|FILE`` before the join token is used. Return ``None`` if nothing is to be installed.

    Raises:
        ConfigError: If the file is invalid, or the site has pinned a key and ``choice`` is a preset, which is unsigned.
        RefusedError: If the site has pinned a key that has not signed the file.
    """
    if is_enrolled(home) or has_had_policy(home):
        return None
    pinned = pinned_key(home.policy)
    if choice is None:
        return None if pinned else FirstPolicy(PRESETS["strict"].encode())
    if choice in PRESETS:
        if pinned:
            raise ConfigError(
                f"this site requires a signed policy, and the {choice} policy is not signed",
                hint=f"save it with fl site policy template {choice}, sign it with fl site policy sign, and pass that",
            )
        return FirstPolicy(PRESETS[choice].encode())
    path = Path(choice)
    if not path.exists():
        raise ConfigError(f"no such file: {path}", hint="--policy takes strict, open or the path of a policy file")
    Policy.from_text(read_text(path), path)
    if pinned:
        check_signature(path, pinned)
    signed = signature_path(path)
    return FirstPolicy(path.read_bytes(), signed.read_bytes() if signed.exists() else None)


def install(first: FirstPolicy | None, home: Home) -> None:
    """Write the policy, unless the state directory has one by now, or has lost one.

    Raises:
        StorageError: If it cannot be written.
    """
    if not (is_enrolled(home) or _has_worked(home)):
        closed_policy.write(home, closed_policy.Record())
    if not _has_policy(home) and has_had_policy(home):
        loss.mark(home.policy)
    if first is None or has_had_policy(home):
        return
    if first.signature is not None:
        write_atomic(signature_path(home.policy), first.signature)
    write_atomic(home.policy, first.content, mode=0o600)
    loss.remember(home.policy)  # in case the file is lost before the site starts


def summarise(home: Home, say: Callable[[str], None], *, is_installed: bool) -> None:
    """Print what the site's policy allows, after an enrolment with ``--policy``."""
    if is_installed:
        say(f"installed the policy {home.policy}:")
    elif _has_policy(home):
        say(f"{IGNORED}; {home.policy} stays in force:")
    else:
        say(f"{IGNORED}; to write one: fl site policy template > {shlex.quote(str(home.policy))}")
        return
    try:
        policy, offered = current(home.policy), policy_report.offered_data(home)
    except FLError:
        return  # ``policy_report.warnings`` reports it
    rows = policy_report.protection_rows(policy, offered)
    width = max(len(label) for label, _ in rows)
    for label, text in rows:
        say(f"  {label:{width}}  {text}")
    for gap in policy_report.gaps(policy, offered):
        if gap.key != "apps.allow":  # ``policy_report.warnings`` reports it
            say(f"{'next' if gap.key == 'datasets' else 'warning'}: {gap.message}")


def is_enrolled(home: Home) -> bool:
    """Return whether the state directory belongs to a site that has joined."""
    return home.site_file.exists() and home.chain.exists()


def _has_worked(home: Home) -> bool:
    return home.egress.exists() or home.approvals.exists() or os.path.lexists(home.secagg / home.policy.name)


def _has_policy(home: Home) -> bool:
    return home.policy.exists() or home.policy.is_symlink()


def has_had_policy(home: Home) -> bool:
    """Return whether the site has a policy file, or has lost one. Every start links to it from ``secagg/``."""
    if _has_policy(home) or loss.is_required(home.policy) or os.path.lexists(home.secagg / home.policy.name):
        return True
    with contextlib.suppress(OSError, FLError):
        logged = (entry for entry in Reader(home.egress).forward() if entry.get("event") == "policy")
        return any(entry.get("file") == home.policy.name and entry.get("sha256") for entry in logged)
    return False
