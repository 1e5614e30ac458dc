"""Everything that knows what earlier releases stored at a centre.

``schema`` copies a store and applies the Alembic revisions in ``versions``. ``backfills`` then completes what needs the
state directory. ``settings``, ``audit_rows`` and ``backups`` serve what is never rewritten, and ``gateway_ledger``
removes a file that nothing reads.
"""
