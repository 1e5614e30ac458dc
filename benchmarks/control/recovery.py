"""Disaster recovery: how long it takes until all sites can work again after the centre is restored from a backup."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support.report import Row
from fl.system.processes.supervision import program

TARGET_S = 60.0


def restore_s(quick: bool) -> Iterator[Row]:
    """Time from a restored state directory until SuperLink lists all sites as online, including the confirmation.

    All sites have renewed their certificates since the backup. The centre stays down until their reconnection backoff
    has reached its maximum and SuperLink's leases have expired.
    The baseline is a restart after an equally long outage, without a restore.
    """
    from tests.support.real_centre import RealCentre
    from tests.support.recovery import online_nodes, renew_certificates

    sites, outage_s = (2, 5.0) if quick else (6, 120.0)
    with tempfile.TemporaryDirectory() as folder:
        centre, file = RealCentre(Path(folder), sites=sites, longest_backoff_s=30.0), f"{folder}/centre.backup"

        def server(*words: str) -> None:
            subprocess.run(
                [program("fl"), "server", *words, "--home", centre.home.path], check=True, capture_output=True
            )

        def are_online() -> bool:
            return len(online_nodes(centre.home)) == sites

        def recover(*, is_restore: bool) -> float:
            centre.crash()
            time.sleep(outage_s)
            if is_restore:
                shutil.rmtree(centre.home.path)
                server("restore", file, "--suspend")
            (centre.home.path / "control.json").unlink(missing_ok=True)
            started_s = time.monotonic()
            centre.start()
            if is_restore:
                server("confirm", "--yes")
            centre.wait(are_online, "all sites")
            return time.monotonic() - started_s

        try:
            centre.wait(are_online, "all sites")
            server("backup", file)
            renew_certificates(centre)
            restart_s, took_s = recover(is_restore=False), recover(is_restore=True)
        finally:
            centre.end()
    limit = f"{sites} sites, after an outage of {outage_s:.0f} s"
    yield Row("restore_s", took_s, "s", f"{restart_s:.1f} s restart", limit, f"≤ {TARGET_S:.0f} s", took_s <= TARGET_S)
