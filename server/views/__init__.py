"""What API, dashboard, metrics and commands show: read models as frozen dataclasses, one query module a subject.

They read the store and change nothing; words and advice are made here, once, for all who show them.

``visible`` is which projects' runs somebody may see: names, or ``None`` for all. What is not visible is not there.
"""

import importlib
from typing import TYPE_CHECKING

__all__ = ["fleet", "models", "page", "queue", "rounds", "runs", "troubles", "usage"]

if TYPE_CHECKING:
    from server.views import fleet, models, page, queue, rounds, runs, troubles, usage
else:

    def __getattr__(name: str) -> object:
        """Import a subject when the client first needs it: with it come the store's tables, half a second's work."""
        if name not in __all__:
            raise AttributeError(name)
        return importlib.import_module(f"{__name__}.{name}")
