"""Upgrades rows that a test has put into the form of an earlier release."""

import importlib
import threading

from sqlalchemy import delete

from server.store.migrations import backfills
from server.store.tables import Backfill


def migrate_rows(store):
    """Do to a current store what revision 0013 does to an earlier one."""
    with store.write() as session:
        session.execute(delete(Backfill))
        importlib.import_module("server.store.migrations.versions.0013_backfills").complete(session.connection())


def start_control_plane(store, home):
    """Run the backfills that are due, as each start does."""
    backfills.run_before_scheduler(store, home)
    backfills.run_in_background(store, home, threading.Event())


def upgrade(store, home):
    """Both steps."""
    migrate_rows(store)
    start_control_plane(store, home)
