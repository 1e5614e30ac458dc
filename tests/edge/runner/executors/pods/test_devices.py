"""The runner queries a Kubernetes API for GPUs, and reports them to the owner and the centre."""

import http.server
import json
import threading
import time
from types import SimpleNamespace

import pytest

from edge.home import Home
from edge.link import show
from edge.link.status import Status
from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.devices import DeviceWatch
from fl.config import load
from server.views.site.condition import describe_gpus

IMAGE = "registry.example/fl-site@sha256:" + "0" * 64


class Api(http.server.BaseHTTPRequestHandler):
    """A fake API server that only lists nodes."""

    def do_GET(self):
        path, _, query = self.path.partition("?")
        status, nodes = self.server.answers.get(query, self.server.answers[""])
        items = [{"metadata": {"name": f"n{number}"}, "status": {"allocatable": {"cpu": "8", "memory": "1Ki", **node}}}
                 for number, node in enumerate(nodes)]  # fmt: skip
        forbidden = {"kind": "Status", "message": 'nodes is forbidden: User "site" cannot list resource "nodes"'}
        content = json.dumps({"kind": "NodeList", "items": items} if status == 200 else forbidden).encode()
        assert path == "/api/v1/nodes"
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A state directory, and the responses of its fake cluster."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Api)
    server.answers = {}
    threading.Thread(target=server.serve_forever, daemon=True).start()
    kubeconfig = {"clusters": [{"name": "c", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
                  "users": [{"name": "u", "user": {}}], "current-context": "x",
                  "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}]}  # fmt: skip
    (tmp_path / "kubeconfig").write_text(json.dumps(kubeconfig))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    (tmp_path / "site.toml").write_text('id = "berlin"\ngateways = ["fl.test"]\npods = "/etc/pods.toml"\n')
    yield tmp_path, server.answers
    server.shutdown()
    server.server_close()


def look(site, limits, **keys):
    """Return the runner's log messages, and the GPUs that ``fl site status`` shows."""
    home, logged = Home(site[0]), []
    config = load(PodConfig, {"image": IMAGE, "limits": {"memory": "4Gi", **limits}, **keys})
    DeviceWatch(Cluster("fl-tasks"), config, home, logged.append).look()
    now = show.status_now(home)
    return logged, [words for name, words in show.rows(now, 0.0) if name == "GPU"], now["gpus"]


@pytest.mark.parametrize(
    ("limits", "nodes", "problem"),
    [
        ({"nvidia.com/gpu": "1"}, [{"nvidia.com/gpu": "6"}], ""),
        ({"nvidia.com/gpu": "1"}, [{}], "1 nvidia.com/gpu for a task: no node has one"),
        ({"nvidia.com/gpu": "1"}, [{"nvidia.com/gpu": "0"}], "1 nvidia.com/gpu for a task: no node has one"),
        ({"nvidia.com/gpu": "2"}, [{"nvidia.com/gpu": "1"}] * 2,
         "2 nvidia.com/gpu for a task: no node has more than 1"),
        ({"nvidia.com/gpu": "1"}, [{"nvidia.com/mig-1g.10gb": "7"}],
         "1 nvidia.com/gpu for a task: no node has one; there are 7 nvidia.com/mig-1g.10gb"),
        ({"nvidia.com/mig-1g.10gb": "1"}, [{"nvidia.com/mig-1g.10gb": "7"}], ""),
        ({"nvidia.com/gpu": "1"}, [{"devices.kubevirt.io/kvm": "1k"}],
         "1 nvidia.com/gpu for a task: no node has one"),
        ({"example.com/fpga": "2"}, [{"example.com/fpga": "1k"}], ""),
    ],
)  # fmt: skip
def test_missing_devices_are_reported_before_any_round(site, limits, nodes, problem):
    site[1][""] = (200, nodes)
    logged, _, _ = look(site, limits)
    assert logged == ([f"the cluster lacks {problem}"] if problem else [])


def test_gpus_are_shown_as_the_cluster_offers_them(site):
    site[1][""] = (200, [{"nvidia.com/gpu": "6"}, {"nvidia.com/gpu": "2"}])
    _, shown, gpus = look(site, {"nvidia.com/gpu": "1"})
    assert shown == ["8 × nvidia.com/gpu in the cluster"]
    assert describe_gpus(gpus) == "8 × nvidia.com/gpu"


def test_available_and_missing_devices_are_reported_to_the_centre(site):
    site[1][""] = (200, [{"nvidia.com/mig-1g.10gb": "7"}])
    look(site, {"nvidia.com/gpu": "1"})
    home = Home(site[0])
    limits = SimpleNamespace(policy=SimpleNamespace(now=lambda: None, error=""), closed=lambda: "")
    centre = SimpleNamespace(channel=SimpleNamespace(refused="", wait_reason="", centre_problem=""), limits=limits)
    status = Status(home, home.site(), centre, SimpleNamespace(waiting=(), delayed=0), facts={"cores": 4, "gpus": []})
    status.node_seen_s = time.time()
    assert status.facts["gpus"] == [{"name": "nvidia.com/mig-1g.10gb", "count": 7}]
    assert status.waits_for() == (
        "devices that the cluster lacks: 1 nvidia.com/gpu for a task: no node has one; "
        "there are 7 nvidia.com/mig-1g.10gb"
    )


def test_only_nodes_on_which_tasks_may_run_count(site):
    site[1][""] = (200, [{"nvidia.com/gpu": "6"}])
    site[1]["labelSelector=pool%3Dsmall"] = (200, [{}])
    logged, _, _ = look(site, {"nvidia.com/gpu": "1"}, node_selector={"pool": "small"})
    assert logged == ["the cluster lacks 1 nvidia.com/gpu for a task: no node has one"]


def test_a_site_that_may_not_list_nodes_keeps_working_and_reports_it(site):
    site[1][""] = (403, [])
    logged, shown, _ = look(site, {"nvidia.com/gpu": "1"})
    assert logged == []
    assert shown == ["none: the cluster does not let the site see nodes"]


def test_a_site_that_requests_no_devices_does_not_query_the_cluster(site):
    look(site, {})
    assert not Home(site[0]).devices.exists()
