"""The delivery ledger stays complete on a full disk, so that the next gateway accepts the sites' replies."""

import contextlib
import time

from server.gateway.superlink.ledger import Delivery, Ledger
from tests.support import small_disks
from tests.support.gateway.mail import mail_for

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
