"""Finds what was revoked since a backup, as commands that repeat it after a restore.

The backup's store is compared with the current one, so the result does not depend on which changes led there. The
script also runs after an upgrade has been undone, so a test runs it under the code to which an operator goes back. Its
last command lifts the suspension of the restore, so nobody has access if another one fails.
"""

from __future__ import annotations

import dataclasses
import json
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config import read_toml
from fl.errors import ConfigError
from fl.secagg.roster import iso
from server import backup
from server.actions import recovery
from server.actions.users import SUBMIT_CODE
from server.backup import archive
from server.registry.ca import TransportCA
from server.registry.registrar import Registrar
from server.scheduler.states import DELETED
from server.store import erased_mark
from server.store.releases import ENDED
from server.store.tables import AccessToken, Audit, Key, Model, Pipeline, Request, Rollout, Run, Site, User

Command = tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Revocations:
    """What a restore of one backup would undo."""

    backup: str
    """When the backup was written."""
    exported: str
    commands: list[Command]
    """The arguments of ``fl``, in order."""
    manual: list[str]
    """What no command can repeat, each with the step to take instead."""

    def script(self) -> str:
        """Return a shell script that passes its own arguments, such as ``--home``, to every command."""
        lines = [f"# Repeats the revocations from {self.backup} to {self.exported}.", "set -eu"]
        lines += [f"# To do by hand: {note}" for note in self.manual]
        lines += [f'fl {shlex.join(command)} "$@" </dev/null' for command in self.commands]
        return "\n".join(lines) + "\n"


def since(file: Path, centre: Registrar) -> Revocations:
    """Compare a backup with the centre that wrote it.

    Raises:
        ConfigError: If the file is not a backup of this centre, or the centre is itself an unconfirmed restore.
    """
    facts = backup.read(file)
    if recovery.unconfirmed(centre.registry, centre.home):
        raise ConfigError(
            f"{centre.home.path} was restored and is not confirmed, so it lacks the later revocations",
            hint="pass the state directory that the restore replaces with --home",
        )
    with (
        archive.inspected(file, extras=("ca", "server.toml")) as (home, store),
        store.read() as then,
        centre.registry.store.read() as now,
    ):
        if (first := then.get(Audit, 1)) and first.chain != now.scalar(select(Audit.chain).where(Audit.number == 1)):
            raise ConfigError(f"{file} is a backup of another centre than {centre.home.path}", hint="check --home")
        commands = [*_sites(then, now), *_users(then, now), *_work(then, now)]
        manual = list(_manual_steps(then, now))
        before, after = read_toml(home.config_file), read_toml(centre.home.config_file)
        if changed := sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key)):
            manual.append(f"server.toml differs in {', '.join(changed)}; repeat the changes before the centre starts")
        if TransportCA(home.ca).trusted()[0].fingerprint != centre.ca.trusted()[0].fingerprint:
            manual.append("the CA was rotated; run fl server rotate-ca --immediately, and enrol all sites again")
    commands = _with_confirmation(commands)
    return Revocations(backup=iso(facts["at_s"]), exported=iso(time.time()), commands=commands, manual=manual)


def _with_confirmation(commands: list[Command]) -> list[Command]:
    """Add ``fl server confirm``. It takes over the commands that would fail for a site or user that is suspended."""
    options: dict[Command, str] = {
        ("server", "site", "quarantine"): "--quarantine",
        ("server", "user", "disable"): "--disable",
    }
    kept = [word for command in commands if command[:3] in options for word in (options[command[:3]], command[3])]
    return [*(command for command in commands if command[:3] not in options), ("server", "confirm", "--yes", *kept)]


def _sites(then: Session, now: Session) -> Iterator[Command]:
    """A site is revoked if it has lost a key, because the backup would trust that key again."""
    live_keys = set(now.scalars(select(Key.sha256).where(Key.until_s.is_(None))))
    had_keys = then.execute(select(Key.site, Key.sha256).where(Key.until_s.is_(None)))
    lost = {site for site, key in had_keys if key not in live_keys}
    refused = set(now.scalars(select(Request.token).where(Request.state == "refused")))
    waiting = then.execute(select(Request.site, Request.token).where(Request.state == "waiting"))
    refused_sites = {site for site, token in waiting if token in refused}
    states = dict(now.execute(select(Site.id, Site.state)).all())
    for number, site, state, reason in then.execute(select(Site.number, Site.id, Site.state, Site.reason)):
        is_refused = state == "invited" and number in refused_sites
        if state != "revoked" and (number in lost or is_refused or states.get(site) == "revoked"):
            ended = "its access ended after the backup that the centre has restored"
            yield "server", "site", "revoke", site, "--reason", ended
        elif states.get(site) == "quarantined" and (state == "active" or reason == recovery.REASON):
            yield "server", "site", "quarantine", site


def _users(then: Session, now: Session) -> Iterator[Command]:
    current = {user.name: user for user in now.scalars(select(User))}
    revoked = set(now.scalars(select(AccessToken.sha256).where(AccessToken.revoked_s.is_not(None))))
    suspended = recovery.suspended_users(then)
    for before in then.scalars(select(User).order_by(User.name)):
        if (user := current.get(before.name)) is None:
            continue
        valid = select(AccessToken.sha256).where(AccessToken.user == before.number, AccessToken.revoked_s.is_(None))
        for token in sorted(revoked.intersection(then.scalars(valid))):
            yield "server", "user", "revoke-token", user.name, token[:12]
        if before.may_submit_code and not user.may_submit_code:
            yield "server", "user", "revoke", user.name, SUBMIT_CODE
        if (before.role, before.projects) != (user.role, user.projects):
            yield (
                "server",
                "user",
                "role",
                user.name,
                user.role,
                *(f"--project={name}" for name in json.loads(user.projects)),
            )
        if user.disabled_s is not None and (before.disabled_s is None or before in suspended):
            yield "server", "user", "disable", user.name


def _work(then: Session, now: Session) -> Iterator[Command]:
    """Yield the commands for the releases, pipelines and runs that would otherwise continue."""
    identity = select(Rollout.project, Rollout.alias, Rollout.number).order_by(Rollout.number)
    ended = set(now.execute(identity.where(Rollout.state.in_(ENDED))))
    for project, alias, number in then.execute(identity.where(Rollout.state.not_in(ENDED))):
        if (project, alias, number) in ended:
            yield "model", "withdraw", alias, "--model-version", str(number), "--project", project
    scheduled = select(Pipeline.project, Pipeline.name).where(Pipeline.suspended_by == "", Pipeline.deleted_s.is_(None))
    for project, name in sorted(set(then.execute(scheduled)) - set(now.execute(scheduled))):
        yield "pipeline", "suspend", name, "--project", project
    held = set(
        now.scalars(select(Run.name).where(Run.state.in_(("pausing", "paused", "stopping", "stopped", DELETED))))
    )
    # A restore fails the Flower apps that had started.
    resumable = Run.state.in_(("queued", "starting", "running", "interrupted")) & (~Run.is_app | (Run.lives == 0))
    yield from (("run", "stop", name) for name in then.scalars(select(Run.name).where(resumable)) if name in held)


def _manual_steps(then: Session, now: Session) -> Iterator[str]:
    known_keys = set(then.scalars(select(Key.sha256).where(Key.until_s.is_(None))))
    keys = now.execute(select(Site.id, Key.sha256).join(Key, Key.site == Site.number).where(Key.until_s.is_(None)))
    for site in sorted({site for site, key in keys if key not in known_keys}):
        yield f"site {site} enrolled after the backup; it needs a token from fl server site invite or rejoin"
    already_erased = {model.number for model in erased_mark.models(then)}
    for model in erased_mark.models(now):
        if model.number in already_erased or not (run := then.get(Run, model.run)):
            continue
        if then.get(Model, model.number):
            yield f"model {model.number} was erased; repeat that with fl model erase {model.number} --reason TEXT"
        else:
            yield f"a later model of run {run.name} was erased; delete its checkpoints with fl run delete {run.name}"
    known_users = set(then.scalars(select(User.name)))
    admins = select(User.name).where(User.role == "admin", User.disabled_s.is_(None))
    if (current := set(now.scalars(admins))) and not current & known_users:
        yield "no admin of the backup remains; add one with fl server user add NAME --role admin"
    disabled = select(User.name).where(User.subject.is_not(None), User.disabled_s.is_not(None)).order_by(User.name)
    for name in now.scalars(disabled):
        if name not in known_users:
            yield f"user {name} is disabled, but would be created again at sign-in; remove it at the identity provider"
