"""The ServerApp's peak memory above idle, for fedfleet and for Flower's own loop.

This process answers for the sites in turn, without training, so that 32 fit on a small machine: through a real
SuperLink for Flower's loop, and in the gateway's place for fedfleet.
The measurement is the peak resident set of the ServerApp process alone, including mapped files.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree, iterate_object_tree
from flwr.supercore.inflatable.inflatable_utils import pull_objects
from flwr.supernode.fleet_http_connection import http_request_response

from benchmarks.support.report import Row
from fl.arrays import F32, Layout, write_arrays
from fl.flower import records
from fl.flower.grid import files
from fl.flower.wire import messages
from fl.journal.event_log import Journal
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.system.network.ports import free_port
from fl.system.processes.supervision import environment, program, python
from tests.support.answering_gateway import Peers

APPS = Path(__file__).parents[1] / "apps"
LAYERS = 10


def server_memory_models(quick: bool) -> list[Row]:
    """Measure peak memory above idle, in model sizes, for growing numbers of sites."""
    model_mb, counts = 100, ((2,) if quick else (2, 8, 32))
    ours = {sites: _ours(sites, model_mb) for sites in counts}
    stock = {sites: _stock(sites, model_mb) for sites in counts if sites <= 8}
    flat = max(ours.values()) - min(ours.values())
    baseline = ", ".join(f"{value:.1f} with {sites}" for sites, value in stock.items())
    rows = [
        Row(
            "server_memory_models",
            max(ours.values()),
            f"models of {model_mb} MB, maximum over {', '.join(map(str, counts))} sites",
            f"flwr: {baseline} sites",
            "1 (the model itself)",
            "≤ 3, flat",
            max(ours.values()) <= 3 and flat <= 0.5,
        )
    ]
    for sites, value in ours.items():
        theirs = f"flwr: {stock[sites]:.1f}" if sites in stock else "flwr: not run, about 2 models per site"
        rows.append(Row(f"server_memory_models_{sites}", value, "models", theirs, "1", "≤ 3", value <= 3))
    return rows


def _ours(sites: int, model_mb: int) -> float:
    """Return the ServerApp's peak memory above idle during one round, in model sizes."""

    def answer(message: Message) -> Message:
        number, upload = message.metadata.dst_node_id, peers.directory / "upload.part"
        request = records.decode_job(message.content)[0].request
        reply = Reply(site="", request=request, num_examples=10 + number, arrays=_update(number, model_mb))
        with files.use_blob_store(files.SiteBlobStore(upload, upload)):
            digest, kind = files.write_attachment(reply)
        upload.rename(peers.directory / f"{message.metadata.message_id}.{digest}")
        answered = Message(records.encode_reply(reply, kind, brief=True), reply_to=message)
        answered.metadata.group_id = messages.with_file(message.metadata.group_id, digest)
        return answered

    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        home = Path(name)
        model, size = home / "model.safetensors", model_mb * 250_000 // LAYERS
        layout = Layout(tuple((f"layer-{i}", (size,)) for i in range(LAYERS)))
        write_arrays(model, layout, (np.full(size, i, np.float32) for i in range(LAYERS)))
        config = {
            "run": {"name": "memory", "rounds": 1, "seed": 1, "initial_model": str(model)},
            "task": {"name": "digits"},
            "evaluation": {"sites_every": 0},
            "round": {"deadline_s": 900.0},
            "secagg": False,
        }
        Journal.create(home / "run", RunConfig.from_tables(config, is_stored=False).to_dict()).close()
        with Peers(home, {node: f"site-{node}" for node in range(2, sites + 2)}, answer) as peers:
            argv = python("benchmarks.rounds.measured_serverapp", str(peers.path), str(home / "run"), str(sites))
            subprocess.run(argv, check=True, env={**os.environ, "PYTHONPATH": str(APPS.parents[1])})
        measured = json.loads((home / "memory.json").read_text())
    return float(measured["peak"] - measured["idle"]) / (model_mb * 1e6)


def _stock(sites: int, model_mb: int) -> float:
    """As ``_ours``, for Flower's own loop."""
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        home = Path(name)
        with _superlink(home) as address, contextlib.ExitStack() as stack:
            connections = [stack.enter_context(http_request_response(address, insecure=True)) for _ in range(sites)]
            done = threading.Event()
            serving = threading.Thread(target=_serve, args=(connections, model_mb, done), daemon=True)
            serving.start()
            out = home / "memory.json"
            _submit(home, address, out, sites, model_mb)
            end = time.monotonic() + 900
            while not out.exists() and time.monotonic() < end:
                time.sleep(0.2)
            done.set()
            serving.join(60)
            if not out.exists():
                raise RuntimeError((home / "superlink.log").read_text()[-2000:])
            measured = json.loads(out.read_text())
    return float(measured["peak"] - measured["idle"]) / (model_mb * 1e6)


def _submit(home: Path, address: str, out: Path, sites: int, model_mb: int) -> None:
    (home / "config.toml").write_text(
        f'[superlink]\ndefault = "bench"\n\n[superlink.bench]\naddress = "{address}"\ninsecure = true\n'
    )
    command = [program("flwr"), "run", str(APPS / "stock"), "bench", "--run-config"]
    command += [f'out="{out}" sites={sites} model-mb={model_mb}']
    env = environment(home=home)
    subprocess.run(command, check=True, env=env, stdout=subprocess.DEVNULL)


@contextlib.contextmanager
def _superlink(home: Path) -> Iterator[str]:
    address = f"127.0.0.1:{free_port()}"
    env = environment(home=home)
    command = [program("flower-superlink"), "--insecure", "--port", address.partition(":")[2]]
    command += ["--disable-runtime-dependency-installation"]
    with (home / "superlink.log").open("wb") as log:
        process = subprocess.Popen(command, env=env, stdout=log, stderr=log, process_group=0)
    try:
        wait_for(address)
        yield address
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, 15)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(10)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, 9)


def wait_for(address: str) -> None:
    import socket

    host, _, port = address.partition(":")
    end = time.monotonic() + 60
    while time.monotonic() < end:
        with contextlib.suppress(OSError), socket.create_connection((host, int(port)), 1):
            return
        time.sleep(0.1)
    raise RuntimeError(f"no SuperLink at {address}")


def _serve(connections: list[Any], model_mb: int, done: threading.Event) -> None:
    """Reply to each message without training."""
    while not done.is_set():
        for number, connection in enumerate(connections):
            _, receive, send, _, _, pull_object, push_object, confirm = connection
            received = receive()
            if received is None:
                continue
            message, tree = received
            run_id = message.metadata.run_id
            pull_objects(
                [entry.object_id for entry in iterate_object_tree(tree)],
                partial(pull_object, run_id),
                max_time=None,
                max_tries_per_object=None,
            )
            confirm(run_id, message.metadata.message_id)
            reply = Message(_content(number, model_mb), reply_to=message)
            reply.metadata.__dict__["_message_id"] = reply.object_id
            objects = get_all_nested_objects(reply)
            wanted, session = send(reply, get_object_tree(reply), 0.0)
            for object_id, item in objects.items():
                if object_id in wanted:
                    push_object(run_id, session, object_id, item.deflate())
        done.wait(0.1)


def _update(number: int, model_mb: int) -> dict[str, F32]:
    rng = np.random.default_rng(number)
    return {f"layer-{i}": rng.random(model_mb * 250_000 // LAYERS, np.float32) for i in range(LAYERS)}


def _content(number: int, model_mb: int) -> RecordDict:
    arrays = _update(number, model_mb)
    return RecordDict(
        {
            "arrays": ArrayRecord({name: Array(array) for name, array in arrays.items()}),
            "metrics": MetricRecord({"num-examples": 10 + number}),
        }
    )
