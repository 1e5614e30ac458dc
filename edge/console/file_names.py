"""Names the files that the console sends, so that those of several sites and periods can share a folder."""

from __future__ import annotations

import re

from fastapi import Request


def attachment(request: Request, *parts: str, suffix: str) -> dict[str, str]:
    """Return the header that saves a response as ``SITE-PART-….SUFFIX``. Empty parts are left out."""
    stem = "-".join(filter(None, [request.app.state.site_id, *parts]))
    stem = re.sub(r"[^A-Za-z0-9_-]", "_", stem)
    return {"Content-Disposition": f'attachment; filename="{stem}.{suffix}"'}
