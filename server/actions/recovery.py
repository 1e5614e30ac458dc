"""Restore a centre without silently undoing revocations. Called by ``fl server restore``, ``confirm`` and ``prepare``.

A backup cannot show which sites, users and tokens were revoked after it was written. ``restore`` therefore quarantines
all active sites, disables all users and pauses all runs, before the state directory appears under its final name. Sites
reconnect and renew their certificates, but get no work. ``confirm`` repeats the revocations that the operator names and
lifts the rest. The suspended state is all in the store, so it survives restarts and further backups.

The erasures that a restore can know of are also repeated before the directory appears, so no erased model is served.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from sqlalchemy import delete, select, update
from sqlalchemy.orm import Session

from fl.errors import BusyError, ConfigError, JournalError
from fl.journal import snapshot
from fl.journal.app_run import BUNDLE
from fl.journal.event_log import EVENTS, load_state
from server import backup
from server.backup import erasures, scheduled
from server.home import Home
from server.registry.roster import Rosters
from server.registry.sites import Registry
from server.retention import repetition
from server.scheduler.ingest import ingest_all
from server.scheduler.states import ACTIVE, DELETED, FINISHED
from server.store import Store, audit, backup_log
from server.store.audit import Actor
from server.store.rows import find, record_site_event
from server.store.tables import (
    AccessToken,
    Audit,
    DeviceLogin,
    Key,
    Run,
    SignInLink,
    Site,
    Token,
    Use,
    User,
    WebSession,
)
from server.store.totals import count_run_failure

if TYPE_CHECKING:
    from server.actions import Actions

_log = logging.getLogger(__name__)

REASON = backup_log.UNCONFIRMED
"""The reason of the sites and runs that ``restore`` has suspended; ``confirm`` finds them by it."""


@dataclasses.dataclass(frozen=True, slots=True)
class PausedRun:
    """A run that was active or queued at the time of the backup."""

    name: str
    rounds: int | None
    """The committed rounds in its journal, 0 for a Flower app without one, or ``None`` if its directory is missing."""
    has_rounds: bool = dataclasses.field(default=True, kw_only=True)

    @property
    def position(self) -> str:
        """Where the run continues, as the end of a sentence."""
        return f" after round {self.rounds}" if self.has_rounds else ""


@dataclasses.dataclass(frozen=True, slots=True)
class Unconfirmed:
    """What a restore has suspended until the operator confirms it. Times are Unix times in seconds."""

    backup_s: float
    restored_s: float
    sites: dict[str, str]
    """The fingerprint of each site's keys."""
    users: dict[str, list[str]]
    """The IDs of each user's valid access tokens."""
    runs: list[PausedRun]
    withdrawn_join_tokens: list[str]
    """The sites whose unused join token was withdrawn, because it may have been used since the backup."""


@dataclasses.dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore."""

    journals: list[backup.Listed]
    """The journals that existed at the time of the backup, without those of deleted runs."""
    erased_models: list[int]
    """The models that the backup held, and whose erasure was repeated."""


def restore(
    file: Path,
    home: Home,
    actor: Actor,
    *,
    settings: str | None = None,
    suspend: bool = True,
    old_homes: Sequence[Path] = (),
) -> Restored:
    """Restore a centre, by default with its sites, users and runs suspended; see ``server.backup.restore``.

    The backup of a centre that was itself unconfirmed is always suspended. ``old_homes`` are surviving state
    directories, whose erasures are repeated.
    """
    backup_s = float(backup.read(file)["at_s"])
    erased_models: set[int] = set()
    deleted_runs: set[str] = set()

    def adjust(staged: Home, store: Store) -> None:
        rosters = Rosters(staged.secagg)
        rosters.skip_versions(time.time())
        _end_started_apps(staged, store, actor)
        with store.read() as session:
            directories = scheduled.directories(session, home)
        known = erasures.since_backup(file, home, directories=directories, old_homes=old_homes)
        for erasure in dict.fromkeys(known):
            if number := repetition.repeat(store, staged, erasure, actor, time.time()):
                erased_models.add(number)
        location = scheduled.location(file, home)
        with store.write() as session:
            session.execute(update(Key).values(node_id=None))  # SuperLink's database is not in the backup
            deleted_runs.update(session.scalars(select(Run.name).where(Run.state == DELETED)))
            if not suspend and not backup_log.awaits_confirmation(session):
                audit.append(session, actor, backup_log.RESTORE, str(file), before=location)
                if rosters.signed():
                    rosters.update(Registry(store).identities, days=staged.config().enrolment.roster_days)
                return
            facts = {"backup_s": backup_s, "withdrawn": _withdraw_join_tokens(session)}
            audit.append(session, actor, backup_log.RESTORE, str(file), before=location, after=facts)
            _suspend_sites(session, Registry(store), actor)
            _suspend_users(session, actor)
            _pause_runs(session, actor, backup_s)

    journals = backup.restore(file, home, settings=settings, adjust=adjust)
    return Restored([journal for journal in journals if journal.name not in deleted_runs], sorted(erased_models))


def unconfirmed(registry: Registry, home: Home) -> Unconfirmed | None:
    """Return what the latest restore has suspended; ``None`` if there was no restore, or it is confirmed."""
    with registry.store.read() as session:
        row = backup_log.unconfirmed_restore(session)
        if row is None:
            return None
        facts = json.loads(row.after)
        valid = select(AccessToken.sha256).where(AccessToken.revoked_s.is_(None), AccessToken.expires_s > time.time())
        users = {
            user.name: sorted(digest[:12] for digest in session.scalars(valid.where(AccessToken.user == user.number)))
            for user in suspended_users(session)
        }
        paused = session.scalars(select(Run).where(Run.state == "paused", Run.reason == REASON).order_by(Run.number))
        runs = [
            PausedRun(run.name, _rounds_in(home.runs / run.name), has_rounds=run.run_kind.has_rounds) for run in paused
        ]
    sites = {site.site: site.fingerprint for site in registry.all() if site.reason == REASON}
    return Unconfirmed(facts["backup_s"], row.at_s, sites, users, runs, facts["withdrawn"])


def confirm(
    actions: Actions,
    actor: Actor,
    *,
    revoke: Collection[str] = (),
    quarantine: Collection[str] = (),
    disable: Collection[str] = (),
) -> list[str]:
    """Release the sites, users and runs that a restore has suspended, in one transaction.

    Args:
        actions: The restored centre's actions.
        actor: The operator.
        revoke: Sites that were revoked, renamed or given new keys after the backup.
        quarantine: Sites that stay in quarantine.
        disable: Users who stay disabled, and whose tokens are revoked.

    Returns:
        One message per result.

    Raises:
        ConfigError: If no restore awaits confirmation, or a name is not among the suspended ones. Nothing is changed.
    """
    registry, home = actions.registrar.registry, actions.home
    pending = unconfirmed(registry, home)
    if pending is None:
        raise ConfigError(f"no restore of {home.path} awaits confirmation", hint="fl server show")
    for kind, names, known in (("site", (*revoke, *quarantine), pending.sites), ("user", disable, pending.users)):
        if wrong := sorted(set(names) - known.keys()):
            raise ConfigError(f"the restore has suspended no {kind} {wrong[0][:80]}", hint="fl server confirm")
    for directory in home.runs.iterdir() if home.runs.is_dir() else ():
        with contextlib.suppress(JournalError, BusyError):  # covers the journals that were copied in separately
            snapshot.mark_restored(directory, pending.restored_s)
    with actions.store.write() as session:
        lines = [_confirm_site(session, registry, actor, site, revoke, quarantine) for site in pending.sites]
        lines += [_confirm_user(session, actor, user, user.name in disable) for user in suspended_users(session)]
        lines += [_resume(actions, actor, run) for run in pending.runs]
        exceptions = {"revoked": sorted(revoke), "quarantined": sorted(quarantine), "disabled": sorted(disable)}
        audit.append(session, actor, backup_log.CONFIRM, "restore", after=exceptions)
        # Before the commit, so that no resumed run starts with the outdated roster.
        days = actions.registrar.config.enrolment.roster_days
        signed = actions.registrar.rosters.update(registry.identities, days=days)
    registry.changed()
    return list(dict.fromkeys(filter(None, (*lines, signed, *actions.registrar.apply()))))


# ---- suspending ----


def _end_started_apps(home: Home, store: Store, actor: Actor) -> None:
    """Fail the Flower apps that had started, after ingesting their journals if the backup has them."""
    with store.read() as session:
        apps = session.scalars(select(Run).where(Run.is_app, Run.state.not_in(("completed", DELETED)))).all()
    for app in (app for app in apps if app.has_journal):
        has_started = app.lives > 0
        with contextlib.suppress(JournalError):
            snapshot.mark_restored(home.runs / app.name, time.time())
            seen = ingest_all(store, app, home.runs / app.name)
            has_started = seen.started_line >= 0 or app.state in ACTIVE
            if seen.ended and seen.ended.status == "completed" and app.state in ACTIVE:
                continue
        if not has_started:
            continue
        with store.write() as session:
            run = session.get_one(Run, app.number)
            run.update_app_summary(resume_disabled=snapshot.RESTORED)
            if run.state not in FINISHED:
                audit.append(
                    session, actor, "run.fail", run.name, before={"state": run.state}, after={"state": "failed"}
                )
                run.state, run.reason, run.flower_run = "failed", snapshot.RESTORED, None
                count_run_failure(session)
                _log.warning("run %s failed: %s", run.name, run.reason)
                run.changed_s = run.finished_s = time.time()


def _withdraw_join_tokens(session: Session) -> list[str]:
    now_s = time.time()
    unused = (Token.used_s.is_(None), Token.withdrawn_s.is_(None), Token.expires_s > now_s)
    sites = sorted(set(session.scalars(select(Site.id).join(Token, Token.site == Site.number).where(*unused))))
    session.execute(update(Token).where(*unused).values(withdrawn_s=now_s))
    return sites


def _suspend_sites(session: Session, registry: Registry, actor: Actor) -> None:
    for site in session.scalars(select(Site.id).where(Site.state == "active").order_by(Site.id)).all():
        registry.quarantine(site, REASON)
        after = {"state": "quarantined", "reason": REASON}
        audit.append(session, actor, "site.quarantine", site, before={"state": "active", "reason": ""}, after=after)


def _suspend_users(session: Session, actor: Actor) -> None:
    session.execute(delete(WebSession))
    session.execute(delete(DeviceLogin))
    session.execute(delete(SignInLink))
    for user in session.scalars(select(User).where(User.disabled_s.is_(None)).order_by(User.name)).all():
        user.disabled_s = time.time()  # unlike ``user.disable``, this keeps the tokens
        audit.append(session, actor, "user.suspend", user.name)


def _pause_runs(session: Session, actor: Actor, backup_s: float) -> None:
    session.execute(update(Use).where(Use.to_s.is_(None), Use.from_s < backup_s).values(to_s=backup_s))
    # A Flower app that is still active has completed in its journal, or has none; the run controller ends it.
    has_journal = ~Run.is_app & Run.state.in_(("starting", "running", "interrupted"))
    for run in session.scalars(select(Run).where(has_journal | (Run.state == "queued")).order_by(Run.number)).all():
        audit.append(session, actor, "run.pause", run.name, before={"state": run.state}, after={"state": "paused"})
        run.state, run.reason, run.changed_s, run.flower_run = "paused", REASON, time.time(), None


# ---- confirming ----


def suspended_users(session: Session) -> list[User]:
    """Return the users whom a restore has disabled, and no operator has enabled or disabled since."""
    changes = select(Audit.subject, Audit.action).where(
        Audit.action.in_(("user.suspend", "user.enable", "user.disable"))
    )
    latest = dict(session.execute(changes.order_by(Audit.number)).all())
    disabled = session.scalars(select(User).where(User.disabled_s.is_not(None)).order_by(User.name))
    return [user for user in disabled if latest.get(user.name) == "user.suspend"]


def _rounds_in(directory: Path) -> int | None:
    is_bare = (directory / BUNDLE).is_file() and not (directory / EVENTS).is_file()
    try:
        return 0 if is_bare else load_state(directory).committed_rounds
    except JournalError:
        return None


def _confirm_site(
    session: Session, registry: Registry, actor: Actor, site: str, revoke: Collection[str], quarantine: Collection[str]
) -> str:
    row, reason = find(session, site), "not confirmed after the centre was restored from a backup"
    if site in revoke:
        action = "site.revoke"
        registry.revoke(site, reason)
    elif site in quarantine:
        action, row.reason = "site.quarantine", reason
        record_site_event(session, row.number, registry.now(), row.state, reason)
    else:
        action = "site.release"
        registry.release(site)
    before, after = {"state": "quarantined", "reason": REASON}, {"state": row.state, "reason": row.reason}
    audit.append(session, actor, action, site, before=before, after=after)
    return f"site {site} is {row.state}"


def _confirm_user(session: Session, actor: Actor, user: User, is_disabled: bool) -> str:
    if is_disabled:
        tokens = update(AccessToken).where(AccessToken.user == user.number, AccessToken.revoked_s.is_(None))
        session.execute(tokens.values(revoked_s=time.time()))
    else:
        user.disabled_s = None
    audit.append(session, actor, "user.disable" if is_disabled else "user.enable", user.name)
    return f"user {user.name} is {'disabled' if is_disabled else 'enabled'}"


def _resume(actions: Actions, actor: Actor, run: PausedRun) -> str:
    if run.rounds is None:
        return f"run {run.name} stays paused, because {actions.home.runs / run.name} is missing or damaged"
    try:
        actions.runs.resume(actor, run.name)
    except ConfigError as err:
        return f"run {run.name} stays paused: {err.message}"
    return f"run {run.name} resumes{run.position}"
