"""Stores the encrypted drafts of the dashboard's forms (``fl.web.drafts``)."""

from __future__ import annotations

from sqlalchemy import delete, or_, select
from sqlalchemy.orm import Session

from server.store.tables import FormDraft


def add(session: Session, name: str, sealed: str, *, now_s: float, lifetime_s: float, max_drafts: int) -> None:
    """Add a draft, and delete the expired ones and the oldest beyond the limit."""
    newest = select(FormDraft.name).order_by(FormDraft.expires_s.desc()).limit(max_drafts - 1)
    session.execute(delete(FormDraft).where(or_(FormDraft.expires_s < now_s, FormDraft.name.not_in(newest))))
    session.add(FormDraft(name=name, sealed=sealed, expires_s=now_s + lifetime_s))


def take(session: Session, name: str, *, now_s: float) -> str | None:
    """Delete and return a draft; ``None`` if it is unknown or has expired."""
    draft = session.get(FormDraft, name)
    if draft is None:
        return None
    session.delete(draft)
    return draft.sealed if now_s < draft.expires_s else None
