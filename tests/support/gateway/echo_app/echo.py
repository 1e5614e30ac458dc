"""A Flower app that sends an array to every online node, waits for the replies, and logs each round's result."""

import json
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

client = ClientApp()


@client.query()
def query(message: Message, context: Context) -> Message:
    """Echo the message."""
    return Message(message.content, reply_to=message)


server = ServerApp()


def push(grid: Grid, nodes: list[int], content: dict[str, ConfigRecord | ArrayRecord]) -> set[str]:
    """Send a message to each node, and retry if Flower raises because SuperLink crashed meanwhile."""
    while True:
        try:
            messages = [Message(RecordDict(content), node, "query") for node in nodes]
            return {message_id for message_id in grid.push_messages(messages) if message_id}
        except Exception as err:  # its class is private
            print(f"sending again: {err}")
            time.sleep(0.5)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Send one message per node and round. A round starts once enough nodes are online."""
    config = context.run_config
    values = np.random.default_rng(0).standard_normal(int(float(config["size-mib"]) * 2**18), dtype=np.float32)
    for number in range(int(config["rounds"])):
        while len(nodes := sorted(grid.get_node_ids())) < int(config["nodes"]):
            time.sleep(0.1)
        began = time.monotonic()
        content = {"config": ConfigRecord({"round": number}), "arrays": ArrayRecord([values])}
        waiting = push(grid, nodes, content)
        answered, failed = [], {}
        while waiting and time.monotonic() - began < float(config["timeout-s"]):
            for reply in grid.pull_messages(list(waiting)):
                waiting.discard(reply.metadata.reply_to_message_id)
                if reply.has_error():
                    failed[reply.metadata.src_node_id] = reply.error.reason
                else:
                    answered.append(reply.metadata.src_node_id)
            if waiting:
                time.sleep(0.2)
        facts = {"s": time.monotonic() - began, "missing": len(waiting)}
        with Path(str(config["out"])).open("a") as out:
            out.write(json.dumps({**facts, "nodes": nodes, "answered": answered, "failed": failed}) + "\n")
