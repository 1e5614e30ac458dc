"""The delivery ledger stays complete on a full disk, so that the next gateway accepts the sites' replies."""

import contextlib
import shutil
import sqlite3
import time

import pytest

from server.gateway.superlink.ledger import Delivery, Ledger
from tests.support import small_disks
from tests.support.gateway.mail import mail_for

MIB = 1024**2
NUM_SITES = 100


def deliver_to_all(ledger, stage):
    expires_s = time.time() + 600
    head = bytes(3000)
    deliveries = [Delivery(f"{stage}-{node}", node, 7, expires_s, head, mail_for(1)) for node in range(NUM_SITES)]
    for delivery in deliveries:
        ledger.add(delivery)
    return deliveries


def test_a_gateway_that_was_killed_on_a_full_disk_has_recorded_its_deliveries(tmp_path):
    with small_disks.mounted(tmp_path / "disk", 16) as disk, contextlib.closing(Ledger(disk / "ledger.db")) as killed:
        small_disks.fill(disk)
        for stage in range(10):
            for delivery in deliver_to_all(killed, stage):
                killed.confirm(delivery)
                killed.remove(delivery)
        unanswered = deliver_to_all(killed, "last")

        with contextlib.closing(Ledger(disk / "ledger.db")) as restarted:
            recorded = {delivery.message_id for delivery in restarted.deliveries()}

    assert recorded == {delivery.message_id for delivery in unanswered}


@pytest.mark.parametrize("secure_delete", ["ON", "OFF"])
def test_a_gateway_that_was_killed_while_idle_records_again_on_a_full_disk(tmp_path, monkeypatch, secure_delete):
    """Debian's SQLite overwrites deleted rows by default, so deleting the reserve's row fills the log."""
    connect = sqlite3.connect

    def connect_as_this_build(*args, **kwargs):
        connection = connect(*args, **kwargs)
        connection.execute(f"PRAGMA secure_delete = {secure_delete}")
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_as_this_build)
    running = tmp_path / "running"
    running.mkdir()
    Ledger(running / "ledger.db").close()

    with small_disks.mounted(tmp_path / "disk", 16) as disk:
        with contextlib.closing(Ledger(running / "ledger.db")):
            shutil.copytree(running, disk, dirs_exist_ok=True)  # the files as a kill leaves them
        small_disks.fill(disk)
        with contextlib.closing(Ledger(disk / "ledger.db")) as restarted:
            unanswered = deliver_to_all(restarted, "first")
            recorded = {delivery.message_id for delivery in restarted.deliveries()}

    assert recorded == {delivery.message_id for delivery in unanswered}


@pytest.mark.parametrize("free_mib", [1, 3, 8])
def test_a_gateway_starts_on_a_nearly_full_disk_and_leaves_the_space_free(tmp_path, free_mib):
    with small_disks.mounted(tmp_path / "disk", free_mib) as disk, contextlib.closing(Ledger(disk / "db")) as ledger:
        assert not list(ledger.deliveries())
        assert shutil.disk_usage(disk).free > (free_mib - 0.25) * MIB


def test_an_expired_delivery_does_not_prevent_a_start_on_a_full_disk(tmp_path):
    with small_disks.mounted(tmp_path / "disk", 1) as disk, contextlib.closing(Ledger(disk / "ledger.db")) as killed:
        killed.add(Delivery("expired", 1, 7, time.time() - 1, b"head", None))
        killed.add(Delivery("current", 1, 7, time.time() + 600, b"head", None))
        small_disks.fill(disk)

        with contextlib.closing(Ledger(disk / "ledger.db")) as restarted:
            assert [delivery.message_id for delivery in restarted.deliveries()] == ["current"]
