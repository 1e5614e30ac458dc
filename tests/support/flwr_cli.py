"""Run the real ``flwr`` executable against a centre, with its own home directory and no other network access."""

import json
import os
import subprocess
import sys
from pathlib import Path

import tomli_w

from tests.support.forms import form_in

CONNECTION = "fedfleet"

PYPROJECT = """
[project]
name = "greeter"
version = "1.2.3"

[tool.flwr.app]
publisher = "ada"

[tool.flwr.app.components]
serverapp = "greeter:server"
clientapp = "greeter:client"

[tool.flwr.app.config]
rounds = 1
greeting = "hello"
"""

MODULE = """
import time
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

server = ServerApp()
client = ClientApp()

@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    result = strategy.start(grid, ArrayRecord([np.zeros(1)]), num_rounds=context.run_config["rounds"])
    print(context.run_config["greeting"], result.arrays.to_numpy_ndarrays()[0][0])

@client.train()
def train(message, context):
    if message.content["config"]["server-round"] > 2:  # only endless runs, which need not use all the CPU
        time.sleep(2)
    arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)
"""

APP_FILES = {"pyproject.toml": PYPROJECT.encode(), "greeter.py": MODULE.encode()}
"""An app whose model is the number of rounds, which its ServerApp prints after the greeting."""


def approve(browser, url, decision="approve"):
    """Open a login's URL in a signed-in HTTP client and submit its form."""
    page = browser.get(url)
    assert page.status_code == 200, page.text
    form = form_in(page.text, "/flwr/login").filled(decision=decision)
    response = browser.post(url.partition("?")[0], data=form.fields, follow_redirects=False)
    assert response.status_code == 303, response.text


class Flwr:
    """A user's computer, whose working directory is an app.

    Args:
        folder: A new directory.
        address: The control plane's ``host:port``.
        ca: The CA certificate of the control plane.
        python: The interpreter of the environment whose ``flwr`` is used.
    """

    def __init__(self, folder, address, ca, python=sys.executable):
        self.home, self.app, self.python = folder / "flwr-home", folder / "greeter", python
        self.home.mkdir(parents=True)
        self.app.mkdir()
        for name, content in APP_FILES.items():
            (self.app / name).write_bytes(content)
        connections = {"default": CONNECTION, CONNECTION: {"address": address, "root-certificates": str(ca)}}
        (self.home / "config.toml").write_text(tomli_w.dumps({"superlink": connections}))

    def start(self, *arguments):
        env = {
            **os.environ,
            "FLWR_HOME": str(self.home),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "BROWSER": "true",
            "COLUMNS": "400",
            "NO_PROXY": "*",
            "no_proxy": "*",
            "PYTHONUNBUFFERED": "1",
        }
        argv = [Path(self.python).with_name("flwr"), *arguments]
        return subprocess.Popen(
            argv, cwd=self.app, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def run(self, *arguments, status=0):
        """Run a command, check its exit status, and return its output."""
        with self.start(*arguments) as process:
            try:
                output = process.stdout.read()
            except BaseException:  # the test timed out
                process.kill()
                raise
        assert process.returncode == status, output
        return output

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "--format", "json"))

    def login(self, browser, decision="approve"):
        """Run ``flwr login``, decide on it in a signed-in HTTP client, and return the rest of its output."""
        with self.start("login", CONNECTION) as process:
            try:
                lines = []
                while not (line := process.stdout.readline()).startswith("https://"):
                    assert line, "".join(lines)
                    lines.append(line)
                approve(browser, line.strip(), decision)
                return process.stdout.read()
            finally:
                process.kill()
