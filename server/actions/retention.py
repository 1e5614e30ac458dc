"""Retention actions: delete a run or a model, erase a model's weights, and preview the retention policy."""

from __future__ import annotations

import dataclasses
import logging
import time
from typing import TypeVar

from fl.errors import StorageError
from server.actions.authorisation import server_config
from server.actions.context import ActionContext
from server.backup import scheduled
from server.retention import model_erasure, policy
from server.retention.deletion import Deleter
from server.retention.purge import purge
from server.scheduler.states import DELETED
from server.settings.retention import RetentionConfig
from server.store.audit import Actor
from server.views.model.erasure import Erasure
from server.views.page import Visible
from server.views.retention import Deletion, RetentionPreview

log = logging.getLogger(__name__)

_Removal = TypeVar("_Removal", Deletion, Erasure)

PURGE_FOR_S = 10.0
"""How long a request removes data before it leaves the rest to the retention thread."""


class RetentionActions:
    """Deletions. The errors are those of ``server.retention.deletion.Deleter``."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context
        self.is_replica = False
        """Whether this process is an API replica, which leaves the removal of data to the control plane."""

    def delete_run(self, actor: Actor, name: str, *, dry_run: bool = False, visible: Visible = None) -> Deletion:
        """Delete a finished run, but keep its registered models. Deleting a deleted run is not an error."""
        if dry_run:
            return self._deleter(visible).plan_run(name)
        deletion = self._deleter(visible).delete_run(actor, name, self._context.now())
        if not deletion.was_deleted:
            self._context.publish("run", deletion.name, deletion.project, state=DELETED)
        return self._purged(deletion, deletion.name)

    def delete_model(self, actor: Actor, number: int, *, dry_run: bool = False, visible: Visible = None) -> Deletion:
        """Delete a model if neither it nor a descendant ever had an alias or a release."""
        if dry_run:
            return self._deleter(visible).plan_model(number)
        deletion, run = self._deleter(visible).delete_model(actor, number, self._context.now())
        self._context.publish("model", str(number), deletion.project)
        return self._purged(deletion, run)

    def erase_model(self, actor: Actor, number: int, *, reason: str = "", dry_run: bool = False) -> Erasure:
        """Erase a model's weights in all projects, and delete its run. Only an admin's request may call this."""
        context = self._context
        deleter = self._deleter(None)
        backups = tuple(map(str, scheduled.own_directories(context.store, context.home)))
        if dry_run:
            planned = model_erasure.plan(context.store, context.home, deleter, number)
            is_pending = planned.was_erased and scheduled.has_erased_models(context.home, context.store)
            return dataclasses.replace(planned, backups=backups, is_pending=is_pending)
        erasure = model_erasure.erase(context.store, context.home, deleter, number, actor, reason, context.now())
        context.publish("run", erasure.run, erasure.project, state=DELETED)
        context.publish("model", str(number), erasure.project)
        until_s = time.monotonic() + PURGE_FOR_S
        scheduled.record_erasures(context.home, context.store)
        erasure = self._purged(dataclasses.replace(erasure, backups=backups), erasure.run)
        if erasure.is_pending or not backups:
            return erasure
        replacement = scheduled.Replacement(context.home, context.store)
        replacement.start()
        replacement.join(max(until_s - time.monotonic(), 0.0))
        return dataclasses.replace(erasure, is_pending=not replacement.is_done)

    def policy(self) -> RetentionConfig:
        """Return the current ``[retention]`` table."""
        return server_config(self._context.home).retention

    def preview(self, settings: RetentionConfig, *, limit: int, visible: Visible = None) -> RetentionPreview:
        """Return what a policy would delete now."""
        context = self._context
        with context.store.read() as session:
            return policy.preview(session, context.home, settings, context.now(), limit=limit, visible=visible)

    def _deleter(self, visible: Visible) -> Deleter:
        return Deleter(self._context.store, self._context.home, self.policy().keep_tag, visible)

    def _purged(self, deletion: _Removal, run: str) -> _Removal:
        """Remove the data, but never before the deletion is committed: inside a longer transaction, it is pending."""
        is_done = False

        def remove_data() -> None:
            nonlocal is_done
            context = self._context
            until_s = time.monotonic() + PURGE_FOR_S
            try:
                is_done = purge(context.store, context.home, run, context.now(), lambda: time.monotonic() > until_s)
            except StorageError as err:  # the deletion is committed, and the retention thread tries again
                log.warning("could not remove the data of run %s yet: %s", run, err.message)

        if not self.is_replica:
            self._context.store.after_commit(remove_data)
        return dataclasses.replace(deletion, is_pending=not is_done)
