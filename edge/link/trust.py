"""Keeps the site's signed roster and trusted CAs in sync with the centre. Runs inside the link."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from edge.connection.centre import CentreClient
from edge.connection.channel import LostError
from edge.home import Home
from edge.spool import standby
from fl.errors import FLError
from fl.link import link_pb2
from fl.secagg.roster import read_roster
from fl.secagg.storage import AUTHORITY, read_public_key
from fl.system.files import write_atomic

POLL_S = 1.0
RETRY_S = 60.0


async def follow(home: Home, centre: CentreClient, *, on_message: Callable[[str], None]) -> None:
    """Fetch a newer roster whenever the centre announces one, until cancelled."""
    requested_version = _version(home)
    while True:
        announced_version = centre.channel.roster_version
        if announced_version <= requested_version:
            await asyncio.sleep(standby.interval_s(home, POLL_S))
            continue
        try:
            async with centre.channel.calling() as stub:
                reply = await stub.Trust(link_pb2.TrustRequest(roster_version=requested_version), timeout=30)
            store_trust_reply(home, reply)
            requested_version = announced_version
        except LostError:
            await asyncio.sleep(POLL_S)
        except FLError as err:
            on_message(f"the roster of version {announced_version} was rejected: {err.message}")
            await asyncio.sleep(RETRY_S)


def store_trust_reply(home: Home, reply: link_pb2.TrustReply) -> None:
    """Store the received CAs, and the roster if it is signed with the pinned key and not older than the current one.

    Raises:
        RosterError: If the roster's signature is invalid.
    """
    if reply.authorities:
        write_atomic(home.authorities, reply.authorities, mode=0o600)
    pinned = home.secagg / AUTHORITY
    if reply.roster and pinned.exists():
        roster = read_roster(reply.roster, authority=read_public_key(str(pinned)))
        if roster.version >= _version(home):
            write_atomic(home.roster, reply.roster)


def _version(home: Home) -> int:
    """Return the version of the stored roster, or 0 without one."""
    try:
        authority = read_public_key(str(home.secagg / AUTHORITY))
        return read_roster(home.roster.read_bytes(), authority=authority).version
    except (OSError, FLError):
        return 0
