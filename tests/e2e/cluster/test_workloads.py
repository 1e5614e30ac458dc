"""A pipeline and a resumed Flower app, at sites that run their tasks in pods."""

import contextlib
import threading

import pytest

from edge.runner.executors.pods.spec import MANAGED_BY
from server.client import Client
from tests.e2e.test_pipeline import DEFINITION
from tests.support import flwr_cli
from tests.support.cluster.held_run import RoundGate
from tests.support.cluster.kube import OUTER
from tests.support.cluster.sites import SITES

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900), pytest.mark.extended]

APP = """
import socket
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

server = ServerApp()
client = ClientApp()

@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=3, min_available_nodes=3)
    result = strategy.start(grid, ArrayRecord([np.zeros(1)]), num_rounds=3)
    print("model", round(result.arrays.to_numpy_ndarrays()[0][0], 6))

@client.train()
def train(message, context):
    calls = context.state.config_records.get("calls", {"count": 0})["count"] + 1
    context.state["calls"] = ConfigRecord({"count": calls})
    with socket.create_connection(GATE) as gate:
        gate.sendall(f"{context.node_config['partition-id']} {calls}\\n".encode())
        gate.recv(1)
    arrays = ArrayRecord([10 * message.content["arrays"].to_numpy_ndarrays()[0] + calls])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)
"""
"""Each round appends a digit to the model: how often the site has trained, according to its ``context.state``."""


def task_pods(kube, site):
    return kube.pods(f"fl-tasks-{site}", f"app.kubernetes.io/managed-by={MANAGED_BY}")


def test_a_secure_pipeline_trains_gates_and_promotes(kube, centre, fleet):
    with Client.at(centre.url, centre.token, ca=centre.ca) as client:
        run = {**DEFINITION["run"], "run": {"name": "pods", "rounds": 1}}
        client.apply_pipelines({"pods": {**DEFINITION, "run": run, "promote": "pods"}})
        client.trigger_pipeline("pods")
        kube.wait(lambda: client.executions("pods")[0].finished_s, "the execution", 600, fleet.namespaces)
        (execution,) = client.executions("pods")
        assert execution.state == "succeeded", execution.reason
        assert [run.stage for run in execution.runs][-2:] == ["train", "gate"]
        assert f"model {client.model('pods').number} was promoted" in execution.reason
    centre.api("/api/v1/pipelines/pods", "DELETE").raise_for_status()
    assert all(task_pods(kube, site) for site in SITES)


def test_a_flower_app_resumes_after_the_loss_of_the_centres_pod_and_a_task_pod(kube, centre, fleet, tmp_path):
    def reach(number):
        gate.allow(number - 1)
        wanted = {(str(partition), number) for partition in range(len(SITES))}
        kube.wait(lambda: wanted <= gate.arrivals or run.poll() is not None, f"round {number}", 400, fleet.namespaces)

    with contextlib.ExitStack() as stack:
        gate = stack.enter_context(RoundGate())
        threading.Thread(target=gate.serve_forever, daemon=True).start()
        stack.callback(gate.shutdown)
        stack.callback(gate.allow, 100)
        (tmp_path / "app").mkdir()
        (tmp_path / "app/pyproject.toml").write_text(flwr_cli.PYPROJECT)
        (tmp_path / "app/greeter.py").write_text(f"{APP}\nGATE = {(OUTER, gate.server_address[1])}\n")
        run = stack.enter_context(centre.start_fl(tmp_path / "log", "run", "start", tmp_path / "app"))
        stack.callback(run.kill)
        stack.callback(lambda: print((tmp_path / "log").read_text()))

        reach(2)
        old = centre.pod()["metadata"]["name"]
        kube.delete("Pod", old, "fl-centre")
        kube.wait_gone("Pod", old, "fl-centre")
        reach(3)
        for pod in task_pods(kube, SITES[0]):
            kube.delete("Pod", pod["metadata"]["name"], f"fl-tasks-{SITES[0]}", grace_s=0)
        kube.wait(lambda: task_pods(kube, SITES[0]), "a new task pod", 180, fleet.namespaces)
        gate.allow(100)
        assert run.wait(400) == 0, fleet.describe()
    with Client.at(centre.url, centre.token, ca=centre.ca) as client:
        row = max(client.runs(), key=lambda it: it.number)
    assert (row.state, row.rounds_done) == ("completed", 3)
    assert "model 123.0" in centre.api(f"/api/v1/runs/{row.name}/log").text
