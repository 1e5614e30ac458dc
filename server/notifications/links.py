"""Finds the dashboard's page for a notification."""

from __future__ import annotations

from urllib.parse import quote

from fl.notify.messages import Message


def link_to(message: Message, public_url: str) -> str:
    """Return the address of the page about a notification's subject; empty without ``control.public_url``."""
    return public_url.rstrip("/") + _path(message) if public_url else ""


def _path(message: Message) -> str:
    subject = quote(message.subject)
    match message.kind.partition(".")[0]:
        case "run":
            return f"/runs/{subject}"
        case "pipeline":
            return f"/pipelines/{subject}"
        case "model" | "release":
            return "/models"
        case "budget":
            return f"/sites/{subject}"
        case _:  # the subject may be a site, a group of sites or a part of the centre; the overview lists its problem
            return "/"
