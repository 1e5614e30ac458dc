"""Alembic migrations of the store's schema, which ``server.store.database`` applies when it opens a store."""
