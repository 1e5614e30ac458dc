"""Installs the policy of ``--policy`` when a site joins. An existing policy, or an enrolled site, is never changed."""

from __future__ import annotations

import contextlib
import dataclasses
import select
import shlex
import sys
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.reports import policy_report
from fl.config.toml import read_text
from fl.errors import ConfigError, FLError
from fl.policy.loader import Policy
from fl.policy.reloading import current
from fl.policy.signatures import check_signature, pinned_key, signature_path
from fl.policy.templates import PRESETS
from fl.system.files import write_atomic

SAFE = "safe"
_ANSWER_WAIT_S = 60
EARLIER_STATE = (
    "if this site has run before, copy its privacy ledger and policy from the old state directory before you start it: "
    "secagg/privacy*, egress/, policy.toml and datasets.toml"
)
IGNORED = "--policy is ignored, because enrolment never changes a site's policy"


@dataclasses.dataclass(frozen=True, slots=True)
class FirstPolicy:
    """A validated policy file, with its signature if it has one."""

    content: bytes
    signature: bytes | None = None


def _offer(home: Home, say: Callable[[str], None]) -> str | None:
    """Offer the strict preset to a new site's owner on a terminal. The wait ends, because a script may have one too."""
    is_terminal = sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()
    if not is_terminal or is_enrolled(home) or _has_policy(home) or pinned_key(home.policy):
        return None
    say("Without a policy, this site runs any code. The strict policy allows only built-in tasks on declared datasets.")
    say("Built-in training then needs no approval, unless you set approvals.every_study = true.")
    sys.stderr.write("Install the strict policy (recommended)? [y/N]: ")
    sys.stderr.flush()
    answer = sys.stdin.readline() if select.select([sys.stdin], [], [], _ANSWER_WAIT_S)[0] else ""
    if answer.strip().lower() in ("y", "yes", "strict"):
        return "strict"
    say("continuing without a policy")
    return None


def read(choice: str | None, home: Home) -> FirstPolicy | None:
    """Validate ``--policy PRESET|FILE`` before the join token is used. Return ``None`` if nothing is to be installed.

    Raises:
        ConfigError: If the file is invalid, or the site has pinned a key and ``choice`` is a preset, which is unsigned.
        RefusedError: If the site has pinned a key that has not signed the file.
    """
    if choice is None or is_enrolled(home) or _has_policy(home):
        return None
    pinned = pinned_key(home.policy)
    if choice in PRESETS:
        if pinned:
            raise ConfigError(
                f"this site requires a signed policy, and the {choice} policy is not signed",
                hint=f"save it with fl site policy template {choice}, sign it with fl site policy sign, and pass that",
            )
        return FirstPolicy(PRESETS[choice].encode())
    path = Path(choice)
    if not path.exists():
        raise ConfigError(f"no such file: {path}", hint=f"--policy takes strict, {SAFE} or the path of a policy file")
    Policy.from_text(read_text(path), path)
    if pinned:
        check_signature(path, pinned)
    signed = signature_path(path)
    return FirstPolicy(path.read_bytes(), signed.read_bytes() if signed.exists() else None)


def install(first: FirstPolicy | None, home: Home) -> None:
    """Write the policy, unless the state directory has one by now.

    Raises:
        StorageError: If it cannot be written.
    """
    if first is None or _has_policy(home):
        return
    if first.signature is not None:
        write_atomic(signature_path(home.policy), first.signature)
    write_atomic(home.policy, first.content, mode=0o600)
    with contextlib.suppress(FLError):
        current(home.policy)  # records its version, in case the file is lost before the site starts


def summarise(home: Home, say: Callable[[str], None], *, is_installed: bool) -> None:
    """Print what the site's policy allows, after an enrolment with ``--policy``."""
    if is_installed:
        say(f"installed the policy {home.policy}:")
    elif _has_policy(home):
        say(f"{IGNORED}; {home.policy} stays in force:")
    else:
        say(f"{IGNORED}; to use the strict policy: fl site policy template strict > {shlex.quote(str(home.policy))}")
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
        if gap.key != "version":  # ``policy_report.warnings`` reports it
            say(f"{'next' if gap.key == 'datasets' else 'warning'}: {gap.message}")


def is_enrolled(home: Home) -> bool:
    """Return whether the state directory belongs to a site that has joined."""
    return home.site_file.exists() and home.chain.exists()


def _has_policy(home: Home) -> bool:
    return home.policy.exists() or home.policy.is_symlink()
