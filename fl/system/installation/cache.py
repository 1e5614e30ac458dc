"""The place of the user's cache. ``images/settings.sh`` has the same rule."""

import os
from pathlib import Path


def cache_directory() -> Path:
    """Return the cache's root, which need not exist."""
    return Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet").absolute()
