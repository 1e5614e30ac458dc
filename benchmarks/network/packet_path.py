"""A fast, distant path for the kernel's own TCP: a TUN device that delays each packet and sends it back.

Source and destination are swapped, so a connection to ``REMOTE`` reaches this network namespace's own port. The MTU is
Ethernet's, and segmentation offload lets Python keep up with 1 Gbit/s. Use it only in a private namespace.
"""

from __future__ import annotations

import collections
import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections.abc import Iterator

LOCAL, REMOTE, DEVICE, MTU = "10.213.0.1", "10.213.0.2", "path0", 1500
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
TUNSETOFFLOAD, IFF_VNET_HDR, TUN_F_CSUM, TUN_F_TSO4 = 0x400454D0, 0x4000, 0x01, 0x02
HEADER_BYTES, MAX_PACKET_BYTES = 10, 1 << 17
"""``struct virtio_net_hdr``, which precedes each packet and describes its segments."""
SMALL_BYTES = 200
"""Packets up to this size are acknowledgements, which do not queue behind the data of the other direction."""


@contextlib.contextmanager
def packet_path(rtt_s: float, bits_per_s: float) -> Iterator[None]:
    """Run the path in its own process for the duration of the block."""
    with open("/dev/net/tun", "r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI | IFF_VNET_HDR))
        fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
        device_up = f"link set {DEVICE} mtu {MTU} txqueuelen 10000 up"
        for command in ("link set lo up", f"addr add {LOCAL}/30 dev {DEVICE}", device_up):
            subprocess.run(["ip", *command.split()], check=True)
        argv = [sys.executable, "-I", __file__, *map(str, (device.fileno(), rtt_s / 2, bits_per_s))]
        with subprocess.Popen(argv, pass_fds=[device.fileno()]) as process:
            try:
                yield
            finally:
                process.kill()


def _reflect(device: int, delay_s: float, bits_per_s: float) -> None:
    small, large = queues = [collections.deque[tuple[float, bytes]]() for _ in range(2)]
    idle_at = 0.0
    while True:
        now = time.monotonic()
        for queue in queues:
            while queue and queue[0][0] <= now:
                os.write(device, queue.popleft()[1])
        due_at = min((queue[0][0] for queue in queues if queue), default=now + 1)
        if select.select([device], [], [], due_at - now)[0]:
            packet, at = os.read(device, MAX_PACKET_BYTES), HEADER_BYTES + 12
            if packet[HEADER_BYTES] >> 4 != 4:
                continue
            addresses = packet[at + 4 : at + 8], packet[at : at + 4]  # swapping them keeps the checksums
            packet = b"".join((packet[:at], *addresses, memoryview(packet)[at + 8 :]))
            if len(packet) <= SMALL_BYTES:
                small.append((time.monotonic() + delay_s, packet))
            else:
                idle_at = max(idle_at, time.monotonic()) + 8 * len(packet) / bits_per_s
                large.append((idle_at + delay_s, packet))


if __name__ == "__main__":
    _reflect(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]))
