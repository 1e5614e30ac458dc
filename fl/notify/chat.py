"""Renders a notification for Slack and for Microsoft Teams.

Names and failure reasons come from users and sites, so they go only into elements that are displayed literally. Each
text is cut to 500 characters by ``one_line``, which keeps a payload far below the 28 KB that Teams accepts and the
40,000 characters at which Slack truncates.
"""

from __future__ import annotations

import html
import json
import re

from fl.notify.messages import Message, OwnerMessage, one_line


def as_slack(message: Message, centre: str) -> bytes:
    """Return the body for an incoming webhook of Slack.

    In a ``rich_text`` block, mentions and links are elements of their own, so a ``text`` element cannot contain one.
    The top-level ``text`` is for push notifications; it is parsed, so its three control characters are escaped.
    """
    summary = one_line(message.summary)
    elements: list[object] = [
        {"type": "text", "text": _heading(message, centre), "style": {"bold": True}},
        {"type": "text", "text": f"\n{summary}\n"},
    ]
    if action := one_line(message.action):
        elements.append({"type": "text", "text": action, "style": {"code": True}})
    if link := message.link:
        if action:
            elements.append({"type": "text", "text": "\n"})
        elements.append({"type": "link", "url": link})
    body = {
        "text": html.escape(summary, quote=False),
        "mrkdwn": False,
        "unfurl_links": False,
        "unfurl_media": False,
        "blocks": [{"type": "rich_text", "elements": [{"type": "rich_text_section", "elements": elements}]}],
    }
    return json.dumps(body, ensure_ascii=False).encode()


def as_teams(message: Message, centre: str) -> bytes:
    """Return the body for the Workflows trigger "When a Teams webhook request is received": an Adaptive Card 1.2.

    A ``TextRun``, unlike a ``TextBlock``, does not render Markdown. A mention would need an entry in the card's
    ``msteams.entities``.
    """
    paragraphs = [
        (_heading(message, centre), {"weight": "Bolder"}),
        (one_line(message.summary), {}),
        (one_line(message.action), {"fontType": "Monospace"}),
    ]
    card: dict[str, object] = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [
            {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": _without_functions(text), **style}]}
            for text, style in paragraphs
            if text
        ],
    }
    if link := message.link:
        title = "Open the console" if isinstance(message, OwnerMessage) else "Open the dashboard"
        card["actions"] = [{"type": "Action.OpenUrl", "title": title, "url": link}]
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return json.dumps({"type": "message", "attachments": [attachment]}, ensure_ascii=False).encode()


def _heading(message: Message, centre: str) -> str:
    return one_line(f"{centre}: {message.kind}, {message.time:%Y-%m-%d %H:%M} UTC")


def _without_functions(text: str) -> str:
    """Disable ``{{DATE(…)}}`` and ``{{TIME(…)}}``, which a card evaluates in any text unless they contain a space."""
    return re.sub(r"\{\{(?=DATE|TIME)", "{{ ", text)
