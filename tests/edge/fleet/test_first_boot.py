"""A host that has just been created, whose package managers are still busy."""

import concurrent.futures
import fcntl

import pytest

from tests.edge.fleet.test_distros import bundle_of
from tests.support.fleet import made
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def test_a_rollout_waits_for_the_lock_of_dpkg_and_for_snapd(tmp_path):
    (tmp_path / "source").mkdir()
    made.sandbox_bundle(tmp_path, **bundle_of(tmp_path / "source"))
    session = made.sandboxes(tmp_path, {"new": {"distro": "microk8s", "gpu": {"count": 1}}})
    host = session.host("new", internet=False, gpus=1, first_boot=True)
    waiting = tmp_path / "waiting"
    host.file("/usr/bin/sleep").write_text(f"#!/bin/sh\ntouch {waiting}\nexec /bin/sleep 0.2\n")
    host.file("/usr/bin/sleep").chmod(0o755)

    def stage():
        with session.connect(executes=True) as connections:
            return list(connections.each(["new"], "stage", parallel=1))

    with concurrent.futures.ThreadPoolExecutor() as pool, host.file("/var/lib/dpkg/lock-frontend").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        staging = pool.submit(stage)
        wait_until(lambda: waiting.exists() or staging.done(), 300, "dpkg has not run")
        assert not host.file("/usr/bin/nvidia-ctk").exists()

    (answer,) = staging.result()
    assert answer.ok, answer.error
    assert host.file("/usr/bin/nvidia-ctk").exists()
    assert "microk8s" in host.state["snaps"]
