"""The ledger that an earlier release's gateway left behind is in no backup, and is deleted by the next gateway."""

import contextlib
import tarfile

from server.backup import writing
from tests.support import members


def test_a_leftover_ledger_is_left_out_of_a_backup_and_deleted_when_the_gateway_starts(tmp_path):
    with contextlib.closing(members.make_centre(tmp_path / "home")) as centre:
        centre.refresh()
        for name in ("ledger.db", "ledger.db-wal", "ledger.db-shm"):
            (centre.home.gateway / name).write_bytes(b"damaged")
        writing.write(centre.home, tmp_path / "backup")
        with tarfile.open(tmp_path / "backup") as archive:
            assert "gateway/server.key" in archive.getnames()
            assert not [name for name in archive.getnames() if "ledger.db" in name]
        with members.running_gateway(centre):
            assert not list(centre.home.gateway.glob("ledger*"))
