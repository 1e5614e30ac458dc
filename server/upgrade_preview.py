"""Lists what the upgrade will change at a centre.

It migrates a temporary copy of the store, so the centre may keep running.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.commands.upgrade_findings import Finding
from fl.errors import FLError
from fl.journal.event_log import load_config
from fl.protocol import handshake
from fl.runfile import RunConfig
from server.home import Home
from server.revision import REVISION
from server.scheduler.states import ACTIVE
from server.store import Store, site_revisions
from server.store.migrations import schema
from server.store.tables import Run
from server.views.pipelines import pipelines

_UNMASKED = "it is unmasked, so it waits at each site whose owner has not permitted unmasked results"


def findings(home: Home) -> Iterator[Finding]:
    """Yield the effects of this release on a state directory.

    Raises:
        ConfigError: If it is not a centre's, or its settings are invalid.
        StorageError: If the store cannot be read or copied.
    """
    with tempfile.TemporaryDirectory(prefix="fedfleet-") as directory:
        copy = Path(directory, "store.db")
        with contextlib.closing(home.open_store(as_is=True)) as store, store.read() as session:
            revision = store.revision()
            schema.write_copy(store.place, session.connection(), copy)
        if revision != REVISION:
            detail = f"migrates from revision {revision} to {REVISION}; going back needs a backup: fl server backup"
            yield Finding("changes", "store", detail)
        with contextlib.closing(Store(copy, directories=[])) as migrated, migrated.read() as session:
            yield from _sites(session)
            yield from _runs(session, home)
            yield from _pipelines(session)
    yield Finding("unchecked", "studies and tables", "each owner runs fl site check-upgrade")
    yield Finding("unchecked", "run files that are not stored", "their authors run fl run check")


def _sites(session: Session) -> Iterator[Finding]:
    for site, report in site_revisions.outdated_reports(session).items():
        is_refused = handshake.is_refused(report.revision, report.release)
        detail = handshake.for_operator(report.revision, report.release)
        yield Finding("stops" if is_refused else "waits", f"site {site}", detail)


def _runs(session: Session, home: Home) -> Iterator[Finding]:
    unfinished = select(Run).where(Run.state.in_({*ACTIVE, "queued", "paused"})).order_by(Run.number)
    for run in session.scalars(unfinished):
        subject = f"run {run.name}"
        if run.state not in ("paused", "pausing", "stopping"):
            detail = "it treats sites as offline until they are upgraded; pause it if it must include all"
            yield Finding("changes", subject, detail)
        if run.is_app:
            yield Finding("unchecked", subject, "a Flower app's own code decides what it asks for")
            continue
        try:
            config = RunConfig.from_dict(load_config(home.runs / run.name))
        except FLError as err:
            yield Finding("stops", subject, err.message_with_hint)
            continue
        if not config.secagg:
            yield Finding("waits", subject, _UNMASKED)


def _pipelines(session: Session) -> Iterator[Finding]:
    for row in pipelines(session):
        subject = f"pipeline {row.project}/{row.name}"
        for condition in row.conditions:
            if condition.type == "Outdated":
                yield Finding("changes", subject, condition.message)
            elif condition.reason == "WaitingForRelease":
                yield Finding("waits", subject, f"release its {condition.message} before the upgrade")
        if row.schedule and not row.is_suspended:
            yield Finding("changes", subject, "no execution starts until its sites are upgraded; suspend it meanwhile")
