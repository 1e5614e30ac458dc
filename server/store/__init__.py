"""The centre's database, SQLite or PostgreSQL: sites and their credentials, runs, models, users and the audit log.

Start at ``tables``, the schema. ``database`` opens the store, and ``migrations`` upgrades what a centre has stored. The
other modules maintain tables for several packages. A query for display belongs in ``server.views``.
"""

from typing import TYPE_CHECKING

__all__ = ["Store"]

if TYPE_CHECKING:
    from server.store.database import Store
else:

    def __getattr__(name: str) -> object:
        """Import SQLAlchemy only on demand, because the supervisor needs just ``migrations.settings``."""
        if name != "Store":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from server.store.database import Store

        return Store
