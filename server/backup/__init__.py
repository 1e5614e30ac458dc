"""Back up and restore a centre as one archive, for ``fl server backup`` and ``restore``.

A backup contains the store as a SQLite file, ``server.toml``, the certificate authority, the gateway's key, the roster
and its signing key, ``models/`` and the runs' journals. It can be restored into either database backend.

``archive`` has the format, ``scheduled`` bounds and replaces the backups of a schedule, and ``erasures`` finds the
erasures that a backup predates. The commands restore through ``server.actions.recovery``, which repeats those erasures
and suspends the access that may have been revoked since the backup.
"""

from server.backup.archive import Journals, Listed, read
from server.backup.restoring import restore
from server.backup.writing import write

__all__ = ["Journals", "Listed", "read", "restore", "write"]
