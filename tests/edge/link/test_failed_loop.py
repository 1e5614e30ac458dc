"""A link does not continue for ever without one of its loops."""

import asyncio

from edge.link import process
from fl.system.processes import liveness


def test_the_heartbeat_ends_when_a_loop_fails_but_not_when_one_finishes(monkeypatch, caplog):
    monkeypatch.setenv(liveness.SOCKET_ENV_VAR, "no supervisor")
    monkeypatch.setattr(liveness, "_loops", {})

    async def renew(may_fail):
        await may_fail.wait()
        raise RuntimeError("a bug")

    async def main():
        may_fail = asyncio.Event()
        heartbeat, finishing, _ = process._start_watched([asyncio.sleep(0), renew(may_fail)], None)
        await finishing
        assert not heartbeat.cancelling()
        may_fail.set()
        await asyncio.wait([heartbeat])
        assert heartbeat.cancelled()

    asyncio.run(main())
    assert "a part of the link has failed" in caplog.text
