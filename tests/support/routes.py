"""Evidence that no message passes through SuperLink, and a relay that disconnects a site."""

import asyncio
import contextlib
import sqlite3
import threading

from server.processes.superlink import DATABASE
from tests.support.link.wires import Line


class SuperLinkMessages:
    """Counts the messages that SuperLink stores from now on. A trigger does so, because Flower deletes its rows."""

    def __init__(self, home):
        self._path = home.superlink / DATABASE
        self._execute("CREATE TABLE counted_by_test (node)")
        self._execute(
            "CREATE TRIGGER count_for_test AFTER INSERT ON message_ins "
            "BEGIN INSERT INTO counted_by_test VALUES (NEW.dst_node_id); END"
        )

    def take(self):
        """Return the number of messages by node ID since the last call."""
        nodes = [node % 2**64 for (node,) in self._execute("DELETE FROM counted_by_test RETURNING node")]
        return {node: nodes.count(node) for node in set(nodes)}

    def _execute(self, statement):
        with contextlib.closing(sqlite3.connect(self._path, timeout=60)) as database, database:
            return database.execute(statement).fetchall()


@contextlib.contextmanager
def relay(port):
    """Run a ``Line`` to a port in a thread, and yield its address and a context manager that disconnects it."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    line = Line(port)

    async def close():
        await line.__aexit__()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @contextlib.contextmanager
    def disconnected():
        loop.call_soon_threadsafe(line.cut)
        loop.call_soon_threadsafe(line.reset)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(line.mend)

    try:
        asyncio.run_coroutine_threadsafe(line.__aenter__(), loop).result()
        yield f"127.0.0.1:{line.port}", disconnected
    finally:
        asyncio.run_coroutine_threadsafe(close(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
