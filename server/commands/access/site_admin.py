"""Backends for ``fl server site`` and ``fl server roster``: a state directory, or the API of a remote centre."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.config import remembered_login
from fl.link.token import JoinToken
from server.actions import Actions, recovery
from server.commands import connect
from server.commands.centre.recovery import as_facts
from server.commands.local_actions import open_actions
from server.home import choose
from server.registry import enrolment
from server.store.audit import Actor
from server.views import membership as views

if TYPE_CHECKING:
    from server.client.membership import RemoteSiteAdmin


class LocalSiteAdmin:
    """Administers sites in a state directory, whether or not the centre is running."""

    def __init__(self, actions: Actions, actor: Actor) -> None:
        self._actions = actions
        self._actor = actor

    def invite(self, site: str, hours: float | None) -> JoinToken:
        """Invite a new site."""
        return self._actions.sites.invite(self._actor, site, hours=hours)

    def reinvite(self, site: str, hours: float | None) -> JoinToken:
        """Issue a new join token."""
        return self._actions.sites.reinvite(self._actor, site, hours=hours)

    def rename(self, site: str, new: str) -> tuple[JoinToken, list[str]]:
        """Change a site's ID."""
        return self._actions.sites.rename(self._actor, site, new)

    def approve(self, site: str, fingerprint: str) -> list[str]:
        """Approve a pending site."""
        return self._actions.sites.approve(self._actor, site, fingerprint)

    def refuse(self, site: str, reason: str) -> None:
        """Reject a pending site."""
        self._actions.sites.refuse(self._actor, site, reason)

    def quarantine(self, site: str, reason: str) -> list[str]:
        """Quarantine a site."""
        return self._actions.sites.quarantine(self._actor, site, reason)

    def end_quarantine(self, site: str) -> list[str]:
        """Release a site from quarantine."""
        return self._actions.sites.release(self._actor, site)

    def revoke(self, site: str, reason: str) -> list[str]:
        """Revoke a site."""
        return self._actions.sites.revoke(self._actor, site, reason)

    def label(self, site: str, labels: Mapping[str, str | None]) -> None:
        """Set or remove labels."""
        self._actions.sites.label(self._actor, site, labels)

    def waiting(self) -> list[enrolment.WaitingSite]:
        """Return the pending sites."""
        return enrolment.waiting(self._actions.registrar.enrolment)

    def site_ids(self) -> list[str]:
        """Return the IDs of all sites."""
        return [record.site for record in self._actions.registrar.registry.all()]

    def registered_sites(self) -> list[views.RegisteredSite]:
        """Return all sites."""
        return views.registered_sites(self._actions.registrar)

    def registered_site(self, site: str) -> views.RegisteredSite:
        """Return one site with its history."""
        return views.registered_site(self._actions.registrar, site)

    def settings(self) -> dict[str, Any]:
        """Return the centre's settings, with its paths and any unconfirmed restore."""
        centre = self._actions.registrar
        draft = centre.rosters.draft_file
        restore = recovery.unconfirmed(centre.registry, centre.home)
        return {
            "home": str(centre.home.path),
            **views.settings(centre),
            "roster_draft": str(draft) if draft.exists() else None,
            "unconfirmed_restore": as_facts(restore) if restore else None,
        }

    def roster_state(self) -> views.RosterState:
        """Return the roster and its draft."""
        return views.roster_state(self._actions.registrar)

    def install_roster(self, data: bytes) -> list[str]:
        """Install a signed roster."""
        signed, notes = self._actions.server.install_roster(self._actor, data)
        centre = self._actions.registrar
        listed = {(site, signed.key_of(site)) for site in signed.active()}
        if missing := sorted(site for site, _ in centre.registry.identities().items() - listed):
            notes.append(f"not in the roster: {', '.join(missing)}; run fl server roster sign")
        return notes


@contextlib.contextmanager
def site_admin(
    home: Path | None,
    server: str | None,
    token_file: Path | None,
    ca: Path | None,
    *,
    is_quiet: bool = False,
    proxy: str | None = None,
) -> Iterator[LocalSiteAdmin | RemoteSiteAdmin]:
    """Yield the backend that the options select.

    A state directory takes precedence over ``FEDFLEET_SERVER``, so that it also works while the centre is down.
    """
    has_variable = bool(os.environ.get(connect.SERVER_VARIABLE))
    is_local = home is not None or bool(remembered_login.local_selector())
    if server or remembered_login.is_selected(home, server) or (has_variable and not is_local):
        from server.client.membership import RemoteSiteAdmin

        with connect.open_client(RemoteSiteAdmin, home, server, token_file, ca, proxy=proxy) as client:
            yield client
        return
    if home is None and is_local and (has_variable or remembered_login.exists()) and not is_quiet:
        console.say(
            f"note: using {choose(home).path} and not the remote centre, because of {remembered_login.local_selector()}"
        )
    with open_actions(home) as (actions, actor):
        yield LocalSiteAdmin(actions, actor)
