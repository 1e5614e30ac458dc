"""Keeps the drafts of the dashboard's forms in the store, because the user may return through another replica."""

from __future__ import annotations

import time

from fl.web.drafts import LIFETIME_S, MAX_DRAFTS, Drafts
from server.store import Store, form_drafts


class StoredDrafts(Drafts):
    """The drafts in a centre's store."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def _put(self, name: str, sealed: str) -> None:
        with self._store.write() as session:
            form_drafts.add(session, name, sealed, now_s=time.time(), lifetime_s=LIFETIME_S, max_drafts=MAX_DRAFTS)

    def _take(self, name: str) -> str | None:
        with self._store.write() as session:
            return form_drafts.take(session, name, now_s=time.time())
