"""Performs every check on one site, and writes what it observed to ``<label>.json``. The test has the expectations."""

import json
import time
import traceback
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import ServerApp

from contract_app import describe, metadata_of, wait_for

KIB = 1024
# Around the limits of objects and of files in an envelope, and of one Flower chunk.
SIZES = (0, 62 * KIB, 64 * KIB, 255 * KIB, 256 * KIB, 5 * KIB * KIB + 1, 30 * KIB * KIB)
TTL_S = 4.0

app = ServerApp()


def outcome(reply):
    if reply.has_error():
        return {"code": reply.error.code, "reason": reply.error.reason}
    return json.loads(reply.content["facts"]["json"])


class Checks:
    def __init__(self, grid, context):
        self.grid, self.context = grid, context
        self.folder, self.label = Path(context.run_config["folder"]).absolute(), context.run_config["label"]
        wait_for(lambda: len(list(grid.get_node_ids())) == 2)
        self.nodes = {node.name or f"site-{n}": node.node_id for n, node in enumerate(grid.get_nodes(), 1)}
        self.skipped = context.run_config["skip"].split()
        self.node = self.nodes[context.run_config["site"]]

    def message(self, kind, node=None, ttl=None, group_id=None, **records):
        return Message(RecordDict(records), node or self.node, kind, ttl=ttl, group_id=group_id)

    def word(self, word, node=None, ttl=None, **config):
        return self.message(
            "query.append", node, ttl, config=ConfigRecord({"word": word, "folder": str(self.folder), **config})
        )

    def held(self, word, ttl=None):
        """A message whose execution waits for ``release``."""
        return self.word(word, ttl=ttl, gate=f"{self.label}-{word}")

    def await_execution(self, word):
        wait_for((self.folder / f"{self.label}-{word}.reached").exists)

    def release(self, word):
        (self.folder / f"{self.label}-{word}.open").touch()

    def push(self, *messages):
        return list(self.grid.push_messages(messages))

    def collect(self, ids):
        """Poll, because Flower's ``send_and_receive`` sleeps for three seconds."""
        replies = {}

        def has_all():
            for reply in self.grid.pull_messages([key for key in ids if key not in replies]):
                replies[reply.metadata.reply_to_message_id] = reply
            return len(replies) == len(ids)

        wait_for(has_all)
        return [replies[key] for key in ids]

    def ask(self, *messages):
        return self.collect(self.push(*messages))

    def outcomes(self, *messages):
        return [outcome(reply) for reply in self.ask(*messages)]

    def barrier(self, name):
        (self.folder / f"{self.label}.{name}").touch()
        labels = self.context.run_config["labels"].split()
        wait_for(lambda: all((self.folder / f"{label}.{name}").exists() for label in labels))

    def check_interleaved(self):
        seen = []
        for number in range(2):
            self.barrier(f"step-{number}")
            seen = self.outcomes(
                *(self.word(f"{self.label} {site} {number}", node) for site, node in self.nodes.items())
            )
        self.barrier("interleaved")
        return dict(zip(self.nodes, seen, strict=True))

    def check_metadata(self):
        message = self.message("query.inspect", ttl=600.0, group_id="group 7")
        (key,) = self.push(message)
        (reply,) = self.collect([key])
        return {
            "id": key,
            "object_id": message.object_id,
            "run_id": self.context.run_id,
            "node_id": self.node,
            "sent": metadata_of(message),
            "at_site": outcome(reply),
            "reply": metadata_of(reply),
        }

    def check_types(self):
        kinds = ("train", "evaluate", "query", "evaluate.fairness", "train.unknown")
        replies = self.ask(*map(self.message, kinds))
        return {reply.metadata.message_type: outcome(reply) for reply in replies}

    def check_mods(self):
        traced, clipped, blocked = self.ask(
            self.message("query.echo", trace=ConfigRecord({"calls": ["server"]})),
            self.message(
                "train.clipped", arrays=ArrayRecord([np.ones(2)]), config=ConfigRecord({"clipping_norm": 1.0})
            ),
            self.message("query.blocked"),
        )
        return {
            "calls": traced.content["trace"]["calls"],
            "clipped": clipped.content["arrays"].to_numpy_ndarrays()[0].tolist(),
            "blocked": outcome(blocked),
        }

    def check_errors(self):
        ways = ("raise", "error", "exit", "crash", "none", "succeed")
        return {way: self.outcomes(self.word(way, then=way))[0] for way in ways if way not in self.skipped}

    def check_records(self):
        same = Array(np.arange(6, dtype=np.float16).reshape(2, 3))
        arrays = {"z": same, "again": same, "scalar": Array(np.array(7)), "none": Array(np.zeros((0, 3), bool))}
        scalars = {"text": "größe\n\0", "bytes": b"\0\xff", "flag": True, "int": -(2**63), "float": -0.0}
        records = {
            "weights": ArrayRecord(arrays),
            "metrics": MetricRecord({"loss": float("nan"), "count": 2**64 - 1, "list": [0.1, float("inf")]}),
            "config": ConfigRecord({**scalars, **{f"{key}s": [value] * 2 for key, value in scalars.items()}, "no": []}),
            "no arrays": ArrayRecord(),
            "no metrics": MetricRecord(),
            "no config": ConfigRecord(),
        }
        many = ArrayRecord([np.full(8, number) for number in range(60)])
        long = ConfigRecord({"blob": bytes(range(256)) * 2 * KIB})
        cases = {"empty": {}, "every type": records, "many arrays": {"many": many}, "long config": {"long": long}}
        return {name: self.round_trip(records) for name, records in cases.items()}

    def check_sizes(self):
        random = np.random.default_rng(0)
        return {
            size: self.round_trip({"a": ArrayRecord([np.frombuffer(random.bytes(size), np.uint8)])}) for size in SIZES
        }

    def round_trip(self, records):
        sent = describe(RecordDict(records))
        (echoed,) = self.ask(self.message("query.echo", **records))
        return {"sent": sent, "returned": describe(echoed.content) if echoed.has_content() else outcome(echoed)}

    def check_shared_content(self):
        """Several messages with the same large content, of which one is answered before the next is delivered."""
        records = {"a": ArrayRecord([np.arange(100_000)])}
        replies = self.ask(*(self.message("query.echo", group_id=str(number), **records) for number in range(3)))
        return {"sent": describe(RecordDict(records)), "returned": [describe(reply.content) for reply in replies]}

    def check_arrays_in_state(self):
        records = {"stored": ArrayRecord([np.arange(100_000)])}
        replies = self.ask(self.message("query.swap", **records), *(self.message("query.swap") for _ in range(2)))
        return {"sent": describe(RecordDict(records)), "returned": [describe(reply.content) for reply in replies]}

    def check_queue(self):
        ids = self.push(self.held("first"), self.word("second"))
        self.await_execution("first")
        third = self.word("third")
        ids += self.push(third)
        third.content["config"]["word"] = "changed after the push"
        early = list(self.grid.pull_messages(ids))
        self.release("first")
        last = outcome(self.collect(ids[2:])[0])  # replies may be pulled in any order
        rest = [outcome(reply)["words"][-1] for reply in self.collect(ids[:2])]
        return {"early": len(early), "words": last["words"][-3:], "rest": rest, "distinct ids": len(set(ids))}

    def check_unknown_ids(self):
        (key,) = self.push(self.message("query"))
        self.collect([key])
        cases = {"pulled": [key], "unknown": ["0" * 64], "empty": [""], "none": []}
        return {name: [outcome(reply) for reply in self.grid.pull_messages(ids)] for name, ids in cases.items()}

    def check_sent_again(self):
        message = self.message("query.swap", stored=ConfigRecord({"a": 1}))
        return [list(self.ask(message)[0].content) for _ in range(2)]

    def check_unknown_node(self):
        ids = self.push(self.message("query", node=4711), self.message("query"))
        return {"accepted": [bool(key) for key in ids], "other": outcome(self.collect(ids[1:])[0])}

    def check_refused(self):
        replies = self.grid.send_and_receive([self.message("query", node=4711)], timeout=60)
        found = {"unknown node": [outcome(reply) for reply in replies]}
        try:
            self.push(self.message("query", ttl=-1.0))
        except ValueError:
            found["negative TTL"] = "ValueError"
        return found

    def check_send_and_receive(self):
        (reply,) = self.grid.send_and_receive([self.message("train")])
        late = list(self.grid.send_and_receive([self.held("straggler")], timeout=0.2))
        self.await_execution("straggler")
        self.release("straggler")
        (after,) = self.outcomes(self.word("after the timeout"))
        return {
            "reply": outcome(reply),
            "nothing": list(self.grid.send_and_receive([])),
            "late": len(late),
            "words": after["words"][-2:],
        }

    def check_ttl(self):
        ttl_s = TTL_S
        while True:  # a busy machine may need a longer TTL to start the execution in time
            word = f"expires while running {ttl_s}"
            running = self.held(word, ttl_s)
            queued = self.word("expires in the queue", ttl=ttl_s / 2)
            replies = self.grid.send_and_receive([running, queued], timeout=ttl_s + 60)
            has_started = (self.folder / f"{self.label}-{word}.reached").exists()
            self.release(word)
            if has_started:
                break
            ttl_s *= 2
        (after,) = self.outcomes(self.word("after the expiry"))
        return {"replies": [outcome(reply) for reply in replies], "last word": after["words"][-1]}


@app.main()
def main(grid, context):
    checks, observed = Checks(grid, context), {}
    names = [name for name in vars(Checks) if name.startswith("check_") and name[6:] not in checks.skipped]
    for name in names[:1] if checks.label == "bystander" else names:
        began = time.monotonic()
        try:
            observed[name.removeprefix("check_")] = getattr(checks, name)()
        except Exception:
            observed[name.removeprefix("check_")] = {"exception": traceback.format_exc()}
        print(f"{name} took {time.monotonic() - began:.1f} s")
    (checks.folder / f"{checks.label}.part").write_text(json.dumps(observed))
    (checks.folder / f"{checks.label}.part").rename(checks.folder / f"{checks.label}.json")
