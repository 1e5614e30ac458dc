"""A Flower app without torch. Its ServerApp sends the run config's ``steps`` to one site, and prints each reply."""

import json
import os
import time
from pathlib import Path

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

CHUNK_BYTES = 16 << 20

client = ClientApp()
server = ServerApp()


def memory_max_bytes():
    return int(Path("/sys/fs/cgroup/memory.max").read_text())


def reply(message, **values):
    return Message(RecordDict({"answer": ConfigRecord(values)}), reply_to=message)


@client.query("describe")
def describe(message, context):
    return reply(
        message,
        kernel=os.uname().release,
        pod=os.uname().nodename,
        memory_max_bytes=memory_max_bytes(),
        oom_score_adj=int(Path("/proc/self/oom_score_adj").read_text()),
    )


@client.query("exceed_memory")
def exceed_memory(message, context):
    chunks = [b"x" * CHUNK_BYTES for _ in range(memory_max_bytes() // CHUNK_BYTES + 1)]
    return reply(message, chunks=len(chunks))


@server.main()
def main(grid, context):
    while not (node_ids := list(grid.get_node_ids())):
        time.sleep(1)
    (node_id,) = node_ids
    for step in context.run_config["steps"].split(","):
        (answer,) = grid.send_and_receive([Message(RecordDict(), node_id, f"query.{step}")])
        values = {"error": answer.error.reason} if answer.has_error() else dict(answer.content["answer"])
        print(f"reply: {json.dumps(values)}")
