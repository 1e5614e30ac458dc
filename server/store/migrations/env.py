"""The Alembic environment: runs migrations on the caller's connection, within the caller's transaction."""

from alembic import context

from server.store.tables import Base

context.configure(
    connection=context.config.attributes["connection"], target_metadata=Base.metadata, render_as_batch=True
)
context.run_migrations()
