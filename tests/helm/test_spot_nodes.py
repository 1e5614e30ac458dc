"""The example of task pods on spot nodes, from the chart's values to a real runner and a real agent."""

import contextlib
import json
import subprocess

import pytest

from edge.fleet.config import Fleet
from edge.fleet.desired_state import chart_values
from edge.home import Home
from edge.status import pod_usage
from fl.config.toml import parse_toml
from tests.support.charts import NEWEST, ROOT, manifests, only, refusal
from tests.support.fleet import made
from tests.support.local_pods import LocalPods
from tests.support.probe_apps import app_of
from tests.support.runner import sites
from tests.support.waiting import wait_until

EXAMPLE = ("--values", str(ROOT / "examples/spot_nodes/values.yaml"))
SPOT = "kubernetes.azure.com/scalesetpriority"
PREEMPTED = {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}
HANGS_ONCE = """
import pathlib, time
@app.train()
def train(message, context):
    if not (started := pathlib.Path("STARTED")).exists():
        started.touch()
        time.sleep(600)
    return reply(message, done=True)
"""


def pods_file(*options):
    return parse_toml(only(manifests("fl-site", "minimal", NEWEST, *options), "ConfigMap")["data"]["pods.toml"], "")


def test_auto_size_reaches_the_runner_from_the_fleet_file_and_needs_task_pods():
    fleet = Fleet.from_dict(made.fleet_values({"a": {"auto_size": True, "app_images": {"a/b": "c:1"}}}))
    pods = pods_file(f"--set-json=tasks={json.dumps(chart_values(fleet, fleet.sites[0], ())['tasks'])}")
    assert (pods["auto_size"], pods["app_images"]) == (True, {"a/b": "c:1"})
    assert "auto_size" not in pods_file()
    assert "autoSize needs runner.mode pod" in refusal("fl-site", "--set=tasks.autoSize=true,runner.mode=warm")


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_a_task_on_a_spot_node_is_retried_after_a_preemption_and_then_right_sized(tmp_path, monkeypatch):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    documents = manifests("fl-site", "minimal", NEWEST, *EXAMPLE)
    site_pod, priority = only(documents, "Deployment")["spec"]["template"]["spec"], only(documents, "PriorityClass")
    assert not {"nodeSelector", "tolerations"} & set(site_pod)
    assert (priority["value"], priority["preemptionPolicy"]) == (-10, "Never")

    started = tmp_path / "started"
    fab = app_of(HANGS_ONCE.replace("STARTED", str(started)))
    with contextlib.closing(LocalPods(tmp_path / "pods")) as cluster, sites(tmp_path) as make_site:
        monkeypatch.setenv("KUBECONFIG", str(cluster.kubeconfig))
        settings = pods_file(*EXAMPLE, "--set=networkPolicy.required=false")  # local pods share this machine's network
        site = make_site(pods=cluster.config_for(tmp_path / "site-0", **settings))
        (site.home / "secagg").mkdir(exist_ok=True)

        def preempt():
            cluster.terminate(cluster.created[-1]["metadata"]["name"], conditions=[PREEMPTED])

        site.deliver(fab)
        wait_until(started.exists, 200, "the task did not start")
        preempt()
        replies = [site.node.take(200), site.ask(fab), site.ask(fab)]
        assert "it was preempted by a pod of higher priority: ); retrying the task" in site.log.read_text()
        preempt()
        site.deliver(fab)
        replies.append(site.node.take(200))
    assert [reply.content["answer"]["done"] for reply in replies] == [True] * 4

    for pod in cluster.created:
        assert (pod["spec"]["nodeSelector"], pod["spec"]["tolerations"][0]["key"]) == ({SPOT: "spot"}, SPOT)
        assert pod["spec"]["priorityClassName"] == priority["metadata"]["name"]
    first, retry, *_, sized = (pod["spec"]["containers"][0]["resources"] for pod in cluster.created)
    assert first == retry == {"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "4Gi"}}
    (usage,) = pod_usage.read(Home(site.home))
    assert (usage.rounds, usage.status, sized["limits"]) == (4, "applied", first["limits"])
    assert 128 < int(sized["requests"]["memory"].removesuffix("Mi")) < 1024
