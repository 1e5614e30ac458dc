"""The checks of the link and the runner, which need no data: code, released models and hours."""

from __future__ import annotations

import datetime

from fl.causes import Cause
from fl.config import time_windows
from fl.errors import NotNowError, RefusedError
from fl.policy.loader import Policy
from fl.policy.site_tables import ServingPolicy
from fl.serving import signing
from fl.serving.release import DEFAULT_PROJECT, Release, SignedRelease


def app_gap(policy: Policy, digest: str, *, is_builtin: bool = False, is_signed: bool = False) -> str:
    """Return why the policy does not cover an app, or an empty string. The text may leave the site."""
    apps = policy.apps
    if digest in apps.digests:
        return ""
    gap = f"the app {digest or 'without a digest'} is not in apps.allow of this site's policy"
    if is_builtin:
        return "" if apps.builtin else f"apps.builtin is false, and {gap}"
    return "" if is_signed or apps.allows_any_code else gap


def check_app(policy: Policy, digest: str) -> None:
    """Refuse an app that the policy does not allow as unsigned custom code.

    Args:
        policy: The owner's policy.
        digest: SHA-256 of the app's bundle (Flower's ``fab_hash``), in hexadecimal.

    Raises:
        RefusedError: Naming the digest and the key.
    """
    if gap := app_gap(policy, digest):
        raise RefusedError(gap, code="app_not_allowed")


def check_release(serving: ServingPolicy, signed: SignedRelease, project: str, alias: str) -> Release:
    """Return the release that the centre has assigned under an alias, if the owner allows it.

    Raises:
        RefusedError: If the model is not listed, the signer is not pinned, or the signature is invalid or is for
            another model.
    """
    if not serving.allows(project, alias):
        name = alias if project == DEFAULT_PROJECT else f"{project}/{alias}"
        raise RefusedError(
            f"the model {name} is not in serving.models of this site's policy", code="policy", key="serving.models"
        )
    release = signing.verify(signed, serving.keys)
    if (release.project, release.alias) != (project, alias):
        raise RefusedError(
            f"the release was signed for {release.project}/{release.alias}, not for {project}/{alias}",
            code="release_mismatch",
        )
    return release


def check_work_hours(policy: Policy, now: datetime.datetime) -> None:
    """Refuse to start a task outside the owner's hours.

    Raises:
        NotNowError: With the start of the next window.
    """
    _check_hours(policy, "work", now)


def check_transfer_hours(policy: Policy, now: datetime.datetime) -> None:
    """Refuse to start a transfer outside the owner's transfer windows.

    Raises:
        NotNowError: With the start of the next window.
    """
    _check_hours(policy, "transfer", now)


def allows_work_s(policy: Policy, after: datetime.datetime) -> float | None:
    """Return the Unix time at which work and transfer windows are next both open, or ``None`` if never."""
    opens = time_windows.all_open((policy.hours.windows("work"), policy.hours.windows("transfer")), after)
    return None if opens is None else opens.timestamp()


def _check_hours(policy: Policy, name: str, now: datetime.datetime) -> None:
    allowed = policy.hours.windows(name)
    if not time_windows.is_open(allowed, now):
        reason = f"outside hours.{name} of this site's policy; the next starts {time_windows.opens_next(allowed, now)}"
        raise NotNowError(
            reason,
            until_s=allows_work_s(policy, now),
            key=f"hours.{name}",
            cause=Cause.TRAINING_WINDOW,
        )
