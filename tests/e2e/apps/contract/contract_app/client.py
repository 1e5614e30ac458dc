import json
import os
import signal
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import arrays_size_mod, fixedclipping_mod, message_size_mod

from contract_app import describe, metadata_of, wait_for


def tracing(name):
    def mod(message, context, call_next):
        if "trace" not in message.content:
            return call_next(message, context)
        message.content["trace"]["calls"] += [f"enter {name}"]
        reply = call_next(message, context)
        reply.content["trace"]["calls"] += [f"leave {name}"]
        return reply

    return mod


def blocking(message, context, call_next):
    return Message(Error(6, "blocked by a mod"), reply_to=message)


def reply_with(message, **facts):
    return Message(RecordDict({"facts": ConfigRecord({"json": json.dumps(facts)})}), reply_to=message)


app = ClientApp(mods=[tracing("outer"), tracing("inner")])

for kind, action in (("train", "default"), ("evaluate", "default"), ("query", "default"), ("evaluate", "fairness")):
    getattr(app, kind)(action)(lambda message, _, name=f"{kind}.{action}": reply_with(message, handler=name))


@app.query("echo", mods=[tracing("function")])
def echo(message, context):
    return Message(message.content, reply_to=message)


@app.query("inspect")
def inspect(message, context):
    return reply_with(
        message,
        metadata=metadata_of(message),
        content=describe(message.content),
        run_id=context.run_id,
        node_id=context.node_id,
        run_config=context.run_config,
        node_config=context.node_config,
    )


@app.train("clipped", mods=[message_size_mod, arrays_size_mod, fixedclipping_mod])
def clipped(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    return Message(RecordDict({"arrays": ArrayRecord([model + np.array([3.0, 4.0])])}), reply_to=message)


@app.query("blocked", mods=[blocking])
def blocked(message, context):
    return reply_with(message)


@app.query("append")
def append(message, context):
    """Append a word to a list in the state, and then wait or fail if the message asks for it."""
    config = message.content["config"]
    folder = Path(config["folder"])
    words = [*context.state.config_records.get("words", {"all": []})["all"], config["word"]]
    context.state["words"] = ConfigRecord({"all": words})
    with (folder / f"{context.run_config['label']}.executed").open("a") as log:
        log.write(f"{config['word']}\n")
    if gate := config.get("gate"):
        (folder / f"{gate}.reached").touch()
        wait_for((folder / f"{gate}.open").exists)
    match config.get("then"):
        case "raise":
            raise ValueError("patient 4711")
        case "error":
            return Message(Error(42, "the app's own reason"), reply_to=message)
        case "exit":
            raise SystemExit(3)
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "none":
            return None
    return reply_with(message, words=words)


@app.query("swap")
def swap(message, context):
    """Store the message's record in the state, and return the one that was there."""
    stored = RecordDict({"stored": context.state.pop("stored")} if "stored" in context.state else {})
    context.state.update(message.content)
    return Message(stored, reply_to=message)
