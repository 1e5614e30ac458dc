"""Poll for a condition that another process or thread makes true."""

import time


def wait_until(condition, timeout_s=100, otherwise="it did not happen", tick_s=0.02):
    """Wait for something to become true.

    Polling uses at most a quarter of the time, which leaves the CPU to the work being waited for.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        if condition():
            return
        now = time.monotonic()
        assert now < deadline, otherwise
        time.sleep(max(tick_s, 3 * (now - began)))
