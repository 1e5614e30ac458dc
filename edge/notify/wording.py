"""The text of each message: fixed sentences with study ids, the owner's dates, and a link or a command."""

from __future__ import annotations

import datetime
import secrets
from collections.abc import Sequence

from edge.notify.events import Event, digest
from edge.shell import owner_command
from edge.site_file import SiteFile
from fl.notify.messages import OwnerMessage
from fl.notify.site_settings import Kind


def compose(site: SiteFile, kind: Kind, events: Sequence[Event], now_s: float) -> OwnerMessage:
    """Return one message for all new events of a kind."""
    study_id = events[0].study_id if len(events) == 1 else ""
    if kind == "budget.ends":
        page = "/privacy"
        command = "fl site privacy"
    elif kind == "policy.closed":
        page = "/policy"
        command = "fl site policy check"
    elif kind == "token.ends":
        page = "/"
        command = "fl site console user list"
    elif study_id:
        page = f"/studies/{study_id}"
        command = f"fl site study show {study_id}"
    else:
        page = "/"
        command = "fl site study list"
    # A loopback link works only on the host, and the console renews no token.
    needs_command = not site.console.url or kind == "token.ends"
    return OwnerMessage(
        id=digest(site.id, kind, sorted(event.key for event in events)),
        kind=kind,
        subject=study_id,
        at_s=now_s,
        summary=_summary(kind, events, now_s),
        action=owner_command(command) if needs_command else "",
        link=_link(site, page),
    )


def compose_test(site: SiteFile, now_s: float) -> OwnerMessage:
    """Return the message of ``fl site notify test``."""
    return OwnerMessage(
        id=secrets.token_hex(16),
        kind="test",
        subject="",
        at_s=now_s,
        summary="This is a test of the site's notifications",
        action="",
        link=_link(site, "/"),
    )


def _link(site: SiteFile, page: str) -> str:
    return site.console.base_url + page if site.console.url or site.console.enabled else ""


def _summary(kind: Kind, events: Sequence[Event], now_s: float) -> str:
    is_single = len(events) == 1
    if kind == "budget.ends":
        # No amount and no population: both describe the site's data, and a message passes through other systems.
        return "A privacy budget is nearly spent" if is_single else "Several privacy budgets are nearly spent"
    if kind == "policy.closed":
        return "Since the upgrade, what your policy does not state waits for you or is refused"
    if kind == "study.waits":
        if is_single:
            return f"Study {events[0].study_id} is waiting for your decision"
        return "Several new studies are waiting for your decision"
    expiry = datetime.datetime.fromtimestamp(min(event.until_s for event in events), datetime.UTC)
    if kind == "token.ends":  # without the user's name, which would pass through other systems
        verb = "expired" if expiry.timestamp() <= now_s else "expires"
        subject = "A token of the console" if is_single else "Several tokens of the console need renewing; the first"
        return f"{subject} {verb} on {expiry:%Y-%m-%d at %H:%M} UTC"
    if is_single:
        return f"Your approval of study {events[0].study_id} expires on {expiry:%Y-%m-%d at %H:%M} UTC"
    return f"Several of your approvals expire soon, the first on {expiry:%Y-%m-%d at %H:%M} UTC"
