"""Keeps a site of a release up to 0.5.0 from allowing more under the closed defaults, and records its policy file.

Those releases let a site work after it had lost its policy, and wrote a file of comments in its place. And approvals
were off unless the file enabled them, so the store can have approvals that did not count and that nobody revoked.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from edge.enrolment import first_policy
from edge.home import Home
from edge.owner import closed_policy
from edge.owner.approvals import logged_files, store
from fl.config.toml import read_text, read_toml
from fl.errors import FLError
from fl.policy import loss, upgrade
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.system.files.file_errors import writing

PLACEHOLDER = "policy.toml.before-upgrade"


def run(home: Home, say: Callable[[str], None]) -> None:
    """Perform the step. Its record comes last, so that a killed step is repeated.

    Raises:
        StorageError: If a file cannot be written. The site must then not start.
    """
    if is_lost(home):
        loss.mark(home.policy)
        if home.policy.exists():
            with writing(home.policy):
                home.policy.replace(home.path / PLACEHOLDER)
    loss.remember(home.policy)
    if has_dormant_approvals(home):
        store.suspend_approvals(home)
        say("approvals were off, so the stored ones wait for you: fl site study list --unconfirmed")
    had_file = first_policy.has_had_policy(home)
    digest = closed_policy.digest(home) if had_file else hashlib.sha256(PRESETS["strict"].encode()).hexdigest()
    closed_policy.write(home, closed_policy.Record(is_upgraded=True, sha256=digest, had_file=had_file))


def is_lost(home: Home) -> bool:
    """Whether the site has had a policy file, and now has none or only the file of comments."""
    return _has_replaced_a_lost_file(home) if home.policy.exists() else first_policy.has_had_policy(home)


def _has_replaced_a_lost_file(home: Home) -> bool:
    """Whether the file of comments has replaced a policy, and the owner has not accepted that loss."""
    try:
        if not upgrade.is_placeholder(read_text(home.policy)):
            return False
    except FLError:
        return False
    if any((home.path / name).exists() for name in upgrade.EARLIER_MARKERS):
        return True
    for event in reversed(logged_files.events(home)):
        if "lost_version" in event:  # the owner has accepted the loss
            break
        is_file = logged_files.is_version_of(event, home.policy) and event["sha256"]
        if is_file and not upgrade.is_placeholder(event["text"]):
            return True
    return False


def has_dormant_approvals(home: Home) -> bool:
    """Whether the site has decisions that did not count, because its policy did not enable approvals."""
    return any(home.approvals.glob("decisions/*.json")) and not _had_approvals_enabled(home)


def _had_approvals_enabled(home: Home) -> bool:
    try:
        Policy.from_file(home.policy)
        return bool(upgrade.as_in_0_5(read_toml(home.policy))["approvals"]["enabled"])
    except FLError:
        return False
