"""Actions on the centre itself: CA rotation, roster installation, and audit entries for backups and rollouts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.secagg.roster import Roster
from server.actions.context import ActionContext
from server.registry.ca import Authority
from server.store import audit
from server.store.audit import Actor


class ServerActions:
    """Actions on the centre."""

    def __init__(self, context: ActionContext) -> None:
        self._context, self._registrar = context, context.registrar

    def rotate_authority(self, actor: Actor, *, at_once: bool) -> Authority:
        """Create a successor to the certificate authority (CA).

        Args:
            actor: The operator.
            at_once: Whether to distrust the previous CA immediately, so that all sites must enrol again.

        Raises:
            ConfigError: If a successor already exists.
            StorageError: If the new CA cannot be written.
        """
        days = 0.0 if at_once else self._registrar.config.enrolment.certificate_days
        with self._context.store.write() as session:
            before = {"authority": self._registrar.ca.serving().number}
            successor = self._registrar.ca.rotate(overlap_days=days)
            facts = {"authority": successor.number, "fingerprint": successor.fingerprint, "at_once": at_once}
            audit.append(
                session, actor, "server.rotate_ca", f"authority {successor.number}", before=before, after=facts
            )
        self._registrar.refresh()
        self._context.home.notify_gateway()
        return successor

    def install_roster(self, actor: Actor, data: bytes) -> tuple[Roster, list[str]]:
        """Install a roster that was signed elsewhere.

        Returns:
            The roster, and one message per follow-up step.

        Raises:
            RosterError: If it lacks this centre's roster signature, has expired, or is not newer than the current one.
        """
        with self._context.store.write() as session:
            current = self._registrar.rosters.current()
            roster = self._registrar.rosters.install(data)
            before, after = {"version": current.version if current else 0}, {"version": roster.version}
            audit.append(session, actor, "server.roster", f"version {roster.version}", before=before, after=after)
        return roster, self._registrar.apply()

    def note(self, actor: Actor, action: str, subject: str) -> None:
        """Record an operation on the centre's files in the audit log, such as a backup, which contains its keys."""
        with self._context.store.write() as session:
            audit.append(session, actor, action, subject)

    def note_rollout(self, actor: Actor, rollout: str, what: str, facts: Mapping[str, Any]) -> None:
        """Record a step of an ``fl fleet`` rollout in the audit log.

        Args:
            actor: The operator.
            rollout: ``fleet/id``.
            what: ``begin``, ``resume``, ``wave``, ``end`` or ``rollback``.
            facts: Release, status, counts of sites.
        """
        with self._context.store.write() as session:
            audit.append(session, actor, f"fleet.{what}", rollout, after=facts)
        self._context.live.publish("audit", rollout)
