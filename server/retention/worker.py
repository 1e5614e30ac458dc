"""The control plane's retention thread. It completes deletions and applies the policy, next to the run controller."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator

from sqlalchemy import delete, exists, select
from sqlalchemy.orm import aliased

from fl.errors import BusyError, FLError
from fl.system.files import partial_files
from server.backup import scheduled
from server.events.hub import EventHub
from server.home import Home
from server.retention import erased_files, killed_submissions, policy, reserve, uploaded_files
from server.retention.deletion import Deleter
from server.retention.purge import PAUSE_S, purge
from server.scheduler.queue import HALF_LIFE_S
from server.scheduler.states import DELETED
from server.settings.retention import RetentionConfig
from server.store import Store, audit, erased_mark
from server.store.audit import Actor
from server.store.tables import AccessToken, Run, Use
from server.views.page import NotFoundError

log = logging.getLogger(__name__)

POLICY_ACTOR = Actor(who="the retention policy", via="controller")
PURGE_EVERY_S, POLICY_EVERY_S = 5.0, 600.0
_EXPIRED_TOKEN_RETAINED_S = 90 * 86_400.0


class RetentionWorker:
    """Applies ``[retention]``, which it reads again for each deletion, so that a change needs no restart.

    Args:
        store: The centre's database.
        home: The centre's state directory.
        live: The hub to publish live events to.
        is_paused: Returns whether the policy must wait, as it does until a restore is confirmed.
        now: The clock, for tests and simulations.
    """

    def __init__(
        self,
        store: Store,
        home: Home,
        live: EventHub,
        *,
        is_paused: Callable[[], bool] = lambda: False,
        now: Callable[[], float] = time.time,
    ) -> None:
        self._store, self._home, self._live, self._is_paused, self._now = store, home, live, is_paused, now
        self._stopped = threading.Event()
        self._errors: dict[str, str] = {}
        self._replacement: scheduled.Replacement | None = None
        self._are_backups_due = False

    def run(self, stopped: threading.Event) -> None:
        """Work until ``stopped`` is set."""
        self._stopped, due_s = stopped, 0.0
        while not stopped.wait(PURGE_EVERY_S):
            if time.monotonic() >= due_s:
                due_s = time.monotonic() + POLICY_EVERY_S
                self._are_backups_due = True
                reserve.create(self._home)
                for task in (
                    self.find_copies,
                    self.apply_policy,
                    self.expire_uses,
                    self._delete_uploads,
                    self._delete_tokens,
                    self._delete_killed_submissions,
                    self._delete_partial_files,
                ):
                    with self._logged(task.__name__.replace("_", " ").strip()):
                        task()
            with self._logged("complete deletions"):
                self.complete_deletions()
            with self._logged("replace the backups"):
                self.replace_backups()

    def complete_deletions(self) -> None:
        """Purge the deleted runs whose data has not been removed completely."""
        with self._store.read() as session:
            names = session.scalars(select(Run.name).where(Run.state == DELETED, ~Run.is_purged)).all()
        for name in names:
            if self._stopped.is_set():
                return
            self._are_backups_due = True
            with self._logged(f"remove the data of run {name}"):
                purge(self._store, self._home, name, self._now(), self._stopped.is_set)

    def replace_backups(self) -> scheduled.Replacement | None:
        """Start to replace the scheduled backups that hold an erased model, if that is due and not under way."""
        if self._are_backups_due and not (self._replacement and self._replacement.is_alive()):
            self._are_backups_due = False
            scheduled.record_erasures(self._home, self._store)
            self._replacement = scheduled.Replacement(self._home, self._store)
            self._replacement.start()
        return self._replacement

    def find_copies(self) -> None:
        """Mark a deleted run for another purge if its directory, or a file of its erased model, was copied back in."""
        present = set(os.listdir(self._home.runs))
        with self._store.read() as session:
            purged = session.execute(select(Run.number, Run.name).where(Run.state == DELETED, Run.is_purged)).all()
            erased = erased_mark.models(session)
            with_weights = {model.run for model in erased if erased_files.to_remove(session, self._home, model)}
        for number, name in purged:
            if name in present or number in with_weights:
                with self._store.write() as session:
                    session.get_one(Run, number).is_purged = False
                    audit.append(session, Actor(who="fl", via="controller"), "run.purge", name, at_s=self._now())

    def apply_policy(self) -> None:
        """Delete the expired runs, and then the expired models, one at a time."""
        settings = self._home.config().retention
        if self._is_paused():
            return
        deleter = Deleter(self._store, self._home, settings.keep_tag)
        with self._store.read() as session:
            runs = policy.expired_runs(session, settings, self._now())
        for name in runs:
            if not self._may_continue(settings):
                return
            with self._logged(f"delete run {name}"):
                deletion = deleter.delete_run(POLICY_ACTOR, name, self._now())
                self._live.publish("run", name, project=deletion.project, state=DELETED)
                self._purge(name)
        with self._store.read() as session:
            models = policy.expired_models(session, settings, self._now())
        for number in models:
            if not self._may_continue(settings):
                return
            with self._logged(f"delete model {number}"):
                deletion, name = deleter.delete_model(POLICY_ACTOR, number, self._now())
                self._live.publish("model", str(number), project=deletion.project)
                self._purge(name)

    def expire_uses(self) -> None:
        """Delete the usage periods of deleted runs, but only once the fair-share queue has stopped counting them."""
        is_expired = Use.to_s < self._now() - 10 * HALF_LIFE_S
        expired = select(Use.number).join(Run, Run.number == Use.run).where(Run.state == DELETED, is_expired)
        with self._store.read() as session:
            numbers = session.scalars(expired.limit(5000)).all()
        if numbers:
            with self._store.write() as session:
                session.execute(delete(Use).where(Use.number.in_(numbers)))

    def _delete_uploads(self) -> None:
        if not self._is_paused():
            uploaded_files.delete_unused(self._store, self._home, POLICY_ACTOR, self._now())

    def _delete_tokens(self) -> None:
        """Delete long-expired access tokens. A revoked one stays as long, because a backup may have it as valid.

        A token also stays while it links a stored token to those that it created, which a revocation must find.
        """
        other = aliased(AccessToken)
        has_parent = exists().where(other.sha256 == AccessToken.parent)
        has_child = exists().where(other.parent == AccessToken.sha256)
        is_old = (AccessToken.expires_s < self._now() - _EXPIRED_TOKEN_RETAINED_S) & ~(has_parent & has_child)
        with self._store.read() as session:
            has_old = session.scalar(select(AccessToken.sha256).where(is_old).limit(1)) is not None
        if has_old:
            with self._store.write() as session:
                session.execute(delete(AccessToken).where(is_old))

    def _delete_killed_submissions(self) -> None:
        killed_submissions.remove_directories(self._store, self._home, self._now())

    def _delete_partial_files(self) -> None:
        directories = (".", "*", "control/*", "superlink/*", "runs/*")
        partial_files.remove_abandoned(self._home.path, directories, self._now())

    def _purge(self, name: str) -> None:
        self._live.publish("audit", name)
        purge(self._store, self._home, name, self._now(), self._stopped.is_set)

    def _may_continue(self, settings: RetentionConfig) -> bool:
        return not self._stopped.wait(PAUSE_S) and self._home.config().retention == settings

    @contextlib.contextmanager
    def _logged(self, action: str) -> Iterator[None]:
        """Log an error once and continue, so that one run cannot block the deletion of the others."""
        try:
            yield
        except (BusyError, NotFoundError) as err:  # a user was faster
            log.info("did not %s: %s", action, err.message)
        except Exception as err:
            if self._errors.get(action) != str(err):
                log.error("could not %s: %s", action, err, exc_info=not isinstance(err, FLError))
            self._errors[action] = str(err)
        else:
            self._errors.pop(action, None)
