"""Keeps the drafts of the dashboard's forms in the store, because the user may return through another replica."""

from __future__ import annotations

import time

from sqlalchemy import delete, or_, select

from fl._web.drafts import LIFETIME_S, MAX_DRAFTS, Drafts
from server.store import Store
from server.store.tables import FormDraft


class StoredDrafts(Drafts):
    """The drafts in a centre's store."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def _put(self, name: str, sealed: str) -> None:
        now_s = time.time()
        newest = select(FormDraft.name).order_by(FormDraft.expires_s.desc()).limit(MAX_DRAFTS - 1)
        with self._store.write() as session:
            session.execute(delete(FormDraft).where(or_(FormDraft.expires_s < now_s, FormDraft.name.not_in(newest))))
            session.add(FormDraft(name=name, sealed=sealed, expires_s=now_s + LIFETIME_S))

    def _take(self, name: str) -> str | None:
        with self._store.write() as session:
            draft = session.get(FormDraft, name)
            if draft is None:
                return None
            session.delete(draft)
        return draft.sealed if time.time() < draft.expires_s else None
