"""A ServerApp's connection: move frames between the Unix socket and ``router``.

``notices`` hands the connection over after the line ``{"direct": run id}``. Each frame is preceded by its length. A
ServerApp that stops reading is never disconnected, because that would end its run; ``router`` limits its backlog.
"""

from __future__ import annotations

import asyncio
import logging
import struct

from google.protobuf.message import DecodeError

from fl.errors import RefusedError
from fl.link import link_pb2 as link
from server.gateway.routing.mailboxes import Connection, Run
from server.gateway.routing.router import MAX_MESSAGE_BYTES, Router
from server.gateway.routing.tasks import until_first_ends

log = logging.getLogger(__name__)

LENGTH = struct.Struct(">I")


async def serve(router: Router, run_id: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve a ServerApp's connection until it ends."""
    if router.is_closed:
        return
    run, connection = router.connect(run_id)
    try:
        await until_first_ends(
            _read(router, run, connection, reader),
            _write(router, run, connection, writer),
            connection.closed.wait(),
        )
    except (ConnectionError, asyncio.IncompleteReadError):
        pass  # the ServerApp has disconnected
    except (RefusedError, DecodeError) as err:
        log.warning("invalid frame from the ServerApp of run %d: %s", run_id, err)
    finally:
        router.disconnect(run, connection)
        writer.transport.abort()  # closing would wait for a stalled ServerApp to read


async def _read(router: Router, run: Run, connection: Connection, reader: asyncio.StreamReader) -> None:
    while True:
        (size_bytes,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        if size_bytes > MAX_MESSAGE_BYTES:
            raise RefusedError(f"it has {size_bytes} bytes; the limit is {MAX_MESSAGE_BYTES}")
        frame = link.GridFrame.FromString(await reader.readexactly(size_bytes))
        if connection.closed.is_set():
            return
        router.from_serverapp(run, frame)
        del frame


async def _write(router: Router, run: Run, connection: Connection, writer: asyncio.StreamWriter) -> None:
    while not connection.closed.is_set():
        if (frame := router.for_serverapp(run)) is None:
            connection.wake.clear()
            await connection.wake.wait()
        else:
            data = frame.SerializeToString()
            writer.write(LENGTH.pack(len(data)) + data)
            await writer.drain()
