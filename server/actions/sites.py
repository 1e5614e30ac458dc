"""Site actions: invite, approve, quarantine, revoke, rename, label. Called by the API, dashboard and ``fl site``."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Mapping

from fl.config import names
from fl.errors import ConfigError
from fl.link.token import JoinToken
from server.actions.context import ActionContext
from server.registry import enrolment, join_tokens
from server.registry.enrolment import Enrolment
from server.store import audit
from server.store.audit import Actor
from server.store.rows import find
from server.store.tables import Site


class SiteActions:
    """Actions on sites."""

    def __init__(self, context: ActionContext) -> None:
        self._context, self._registrar = context, context.registrar

    def invite(self, actor: Actor, site: str, *, hours: float | None = None) -> JoinToken:
        """Invite a site and return its join token, which cannot be retrieved later.

        Raises:
            ConfigError: If the id is invalid or already in use.
        """
        with self._context.store.write() as session:
            token = join_tokens.invite(self._rules(hours), site)
            audit.append(session, actor, "site.add", site, after={"expires_s": token.expires_s})
        self._context.publish("site", site)
        return token

    def reinvite(self, actor: Actor, site: str, *, hours: float | None = None) -> JoinToken:
        """Issue a new join token for a site that lost its keys, whose certificate expired, or that was revoked.

        Raises:
            ConfigError: If there is no such site.
        """
        with self._context.store.write() as session:
            before = _state(find(session, site))
            token = join_tokens.reinvite(self._rules(hours), site)
            facts = {"expires_s": token.expires_s, "new_keys": token.new_keys}
            audit.append(session, actor, "site.rejoin", site, before=before, after=facts)
        self._context.publish("site", site)
        return token

    def withdraw_invitation(self, actor: Actor, site: str) -> None:
        """Withdraw a site's unused join token. Its current credentials, if any, stay valid.

        Raises:
            ConfigError: If there is no such site, or it has no unused token.
        """
        with self._context.store.write() as session:
            token_id = join_tokens.withdraw(self._registrar.enrolment, site)
            audit.append(session, actor, "site.withdraw", site, before={"token_id": token_id})
        self._context.publish("site", site)

    def rename(self, actor: Actor, site: str, new: str) -> tuple[JoinToken, list[str]]:
        """Change a site's id. The site cannot connect until it enrols again.

        Returns:
            The new join token, which cannot be retrieved later, and one message per follow-up step.

        Raises:
            ConfigError: If the site does not exist or the new id is in use.
        """
        with self._context.store.write() as session:
            before = {"id": site, **_state(find(session, site))}
            self._registrar.registry.rename(site, new)
            token = join_tokens.reinvite(self._registrar.enrolment, new)
            after = {"id": new, **_state(find(session, new)), "expires_s": token.expires_s}
            audit.append(session, actor, "site.rename", site, before=before, after=after)
        self._context.publish("site", new)
        return token, self._apply(site)

    def approve(self, actor: Actor, site: str, fingerprint: str) -> list[str]:
        """Approve a pending enrolment.

        Returns:
            One message per follow-up step that succeeded or failed.

        Raises:
            ConfigError: If the site is not pending, or the fingerprint does not match its keys.
        """
        with self._context.store.write() as session:
            before = _state(find(session, site))
            enrolment.approve(self._registrar.enrolment, site, fingerprint=fingerprint, by=actor.who)
            facts = {**_state(find(session, site)), "fingerprint": fingerprint}
            audit.append(session, actor, "site.approve", site, before=before, after=facts)
        return self._apply(site)

    def refuse(self, actor: Actor, site: str, reason: str = "") -> None:
        """Reject a pending enrolment.

        Raises:
            ConfigError: If the site is not pending.
        """
        with self._context.store.write() as session:
            enrolment.refuse(self._registrar.enrolment, site, reason=reason, by=actor.who)
            audit.append(session, actor, "site.refuse", site, after={"reason": reason})
        self._context.publish("site", site)

    def quarantine(self, actor: Actor, site: str, reason: str = "") -> list[str]:
        """Stop sending work to a site; returns messages like ``approve``.

        Raises:
            ConfigError: If there is no such site, or it is not active.
        """
        return self._change_site(actor, site, "quarantine", lambda: self._registrar.registry.quarantine(site, reason))

    def release(self, actor: Actor, site: str) -> list[str]:
        """Release a site from quarantine; returns messages like ``approve``.

        Raises:
            ConfigError: If the site is not quarantined.
        """
        return self._change_site(actor, site, "release", lambda: self._registrar.registry.release(site))

    def revoke(self, actor: Actor, site: str, reason: str = "") -> list[str]:
        """Revoke a site's access; returns messages like ``approve``.

        Raises:
            ConfigError: If there is no such site, or it is already revoked.
        """
        return self._change_site(actor, site, "revoke", lambda: self._registrar.registry.revoke(site, reason))

    def label(self, actor: Actor, site: str, labels: Mapping[str, str | None]) -> None:
        """Set or remove the labels by which runs select a site.

        Args:
            actor: The operator.
            site: The site's id.
            labels: New values; ``None`` removes a label. Other labels are kept.

        Raises:
            ConfigError: If there is no such site, or a label is invalid.
        """
        for key, value in labels.items():
            names.LABEL.check(key)
            if value is not None:
                names.LABEL.check(value)
        with self._context.store.write() as session:
            row = find(session, site)
            before = json.loads(row.labels)
            merged = {key: value for key, value in {**before, **labels}.items() if value is not None}
            if len(merged) > max(names.MAX_LABELS, len(before)):
                raise ConfigError(f"{site} would have {len(merged)} labels, but the limit is {names.MAX_LABELS}")
            if merged == before:
                return
            row.labels, row.holds_until_s = json.dumps(merged, sort_keys=True), 0.0
            audit.append(session, actor, "site.label", site, before={"labels": before}, after={"labels": merged})
        self._context.publish("site", site)

    def _change_site(self, actor: Actor, site: str, action: str, change: Callable[[], None]) -> list[str]:
        with self._context.store.write() as session:
            before = _state(find(session, site))
            change()
            after_ = _state(find(session, site))
            audit.append(session, actor, f"site.{action}", site, before=before, after=after_)
        return self._apply(site)

    def _apply(self, site: str) -> list[str]:
        """Update the roster and SuperLink's nodes, where reachable, and notify the gateway.

        Inside a longer transaction, this follows its commit, and so returns no messages.
        """
        lines: list[str] = []

        def apply() -> None:
            self._registrar.registry.changed()
            lines.extend(self._registrar.apply())

        self._context.store.after_commit(apply)
        self._context.publish("site", site)
        return lines

    def _rules(self, hours: float | None) -> Enrolment:
        rules = self._registrar.enrolment
        return rules if hours is None else dataclasses.replace(rules, token_hours=hours)


def _state(site: Site) -> dict[str, str]:
    return {"state": site.state, "reason": site.reason}
