"""The centre's database, SQLite or PostgreSQL: sites and their credentials, runs, models, users and the audit log.

``tables`` defines the schema, ``database`` opens and migrates the store, and ``migrations`` has the Alembic revisions.
"""

from server.store.database import Store

__all__ = ["Store"]
