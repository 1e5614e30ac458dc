"""Advice that names the dashboard's equivalent of its command, so that no page has to parse the text."""

from __future__ import annotations

from typing import Literal

Action = Literal["open", "log", "resume", "reinvite"]
"""``open`` is the page of the run, site or release. The others are buttons."""


class Advice(str):
    """Advice with its action. The API and the commands use only the text."""

    action: Action
    is_complete: bool
    """Whether the action does all that the text says."""


def advise(text: str, action: Action, *, is_complete: bool = True) -> Advice:
    """Return a text with its action."""
    advice = Advice(text)
    advice.action = action
    advice.is_complete = is_complete
    return advice


def action_of(advice: str) -> Action | None:
    """Return what the dashboard offers for some advice."""
    return advice.action if isinstance(advice, Advice) else None
