"""One Alembic revision per schema change; ``server.store.database`` applies them."""
