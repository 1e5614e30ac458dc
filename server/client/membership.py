"""The API calls of ``fl server site`` and ``fl server roster``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.errors import FLError
from fl.link.token import JoinToken, decode
from server.client.client import Client
from server.client.connection import segment
from server.registry.enrolment import WaitingSite
from server.views.membership import RegisteredSite, RosterState


class RemoteSiteAdmin(Client):
    """Administers sites through the API. A change returns notes for the operator, as it does locally."""

    def invite(self, site: str, hours: float | None) -> JoinToken:
        """Invite a new site."""
        return decode(self._change("POST", "/sites", {"id": site, "hours": hours})["token"])

    def reinvite(self, site: str, hours: float | None) -> JoinToken:
        """Issue a new join token."""
        return decode(self._post(site, "rejoin", hours=hours)["token"])

    def rename(self, site: str, new: str) -> tuple[JoinToken, list[str]]:
        """Change a site's ID."""
        return decode(self._post(site, "rename", id=new)["token"]), self._roster_notes()

    def approve(self, site: str, fingerprint: str) -> list[str]:
        """Approve a pending site."""
        self._post(site, "approve", fingerprint=fingerprint)
        return self._roster_notes()

    def refuse(self, site: str, reason: str) -> None:
        """Reject a pending site."""
        self._post(site, "refuse", reason=reason)

    def quarantine(self, site: str, reason: str) -> list[str]:
        """Quarantine a site."""
        self._post(site, "quarantine", reason=reason)
        return []

    def end_quarantine(self, site: str) -> list[str]:
        """Release a site from quarantine."""
        self._post(site, "release")
        return []

    def revoke(self, site: str, reason: str) -> list[str]:
        """Revoke a site."""
        self._post(site, "revoke", reason=reason)
        return self._roster_notes()

    def label(self, site: str, labels: Mapping[str, str | None]) -> None:
        """Set or remove labels."""
        self._change("PATCH", f"/sites/{segment(site)}/labels", {"labels": labels})

    def waiting(self) -> list[WaitingSite]:
        """Return the pending sites."""
        return self._get(list[WaitingSite], "/registry/requests")

    def site_ids(self) -> list[str]:
        """Return the IDs of all sites."""
        return [site.record.site for site in self.registered_sites()]

    def registered_sites(self) -> list[RegisteredSite]:
        """Return all sites."""
        return self._get(list[RegisteredSite], "/registry/sites")

    def registered_site(self, site: str) -> RegisteredSite:
        """Return one site with its history."""
        return self._get(RegisteredSite, f"/registry/sites/{segment(site)}")

    def settings(self) -> dict[str, Any]:
        """Return the centre's settings."""
        return self._get(dict[str, Any], "/centre")

    def roster_state(self) -> RosterState:
        """Return the roster and its draft."""
        return self._get(RosterState, "/roster")

    def install_roster(self, data: bytes) -> list[str]:
        """Install a signed roster."""
        self._change("PUT", "/roster", {"signed": data.decode(errors="replace")})
        return self._roster_notes()

    def _post(self, site: str, change: str, **body: object) -> dict[str, Any]:
        return self._change("POST", f"/sites/{segment(site)}/{change}", body)

    def _roster_notes(self) -> list[str]:
        try:
            needs_signature = self.settings()["roster_needs_signature"]
        except FLError:  # the change itself has succeeded
            return ["check whether the roster needs to be signed: fl server show"]
        return ["the roster needs to be signed: fl server roster sign"] if needs_signature else []
