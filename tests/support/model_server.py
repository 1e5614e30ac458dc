"""A real model server in a thread of the test's process, and helpers for its directory and requests."""

import contextlib
import hashlib
import threading
import time

import httpx

from fl.serving import directory
from fl.serving.server import ModelServer
from fl.serving.settings import Settings
from tests.support.artifacts import ROW, tabular_artifact


@contextlib.contextmanager
def running(**settings):
    """Yield a server on free loopback ports. Its ``http`` is a client for the inference port."""
    server = ModelServer(Settings(**{"port": 0, "status_port": 0, **settings}))
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        until(lambda: server.repository.is_ready)
        # Loading the system's certificates takes longer than most tests.
        with httpx.Client(base_url=server.url, trust_env=False, timeout=60, verify=False) as server.http:
            yield server
    finally:
        server.stop()
        server.stop()
        thread.join()


def until(condition, timeout_s=60):
    """Wait for a condition, and return its value."""
    deadline_s = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline_s, "the condition never became true"
        time.sleep(0.005)
    return value


def add_version(root, name, number, **artifact):
    """Write a model into a model directory, and return its entry for a state."""
    path = tabular_artifact(directory.model_path(root, name, number), **artifact)
    return directory.Version(number=number, digest=hashlib.sha256(path.read_bytes()).hexdigest())


def request(columns=ROW, **more):
    """Return the JSON request for columns of numbers or strings."""
    inputs = [
        {"name": name, "shape": [len(data)], "datatype": "BYTES" if isinstance(data[0], str) else "FP64", "data": data}
        for name, data in columns.items()
    ]
    return {"inputs": inputs, **more}
