"""A test double for metrics-server, which neither Debian nor conda-forge packages.

Like metrics-server, it derives each container's CPU usage from two samples of the kubelet's ``/metrics/resource``. The
real HorizontalPodAutoscaler controller reads the result as ``PodMetrics`` of ``metrics.k8s.io/v1beta1``. These are
custom resources here, because an aggregated API that is starting or stopping would break discovery for parallel tests.
"""

import concurrent.futures
import contextlib
import datetime
import json
import threading

from kubernetes.client import CustomObjectsApi
from kubernetes.client.exceptions import ApiException
from prometheus_client.parser import text_string_to_metric_families

VERSION = "metrics.k8s.io/v1beta1"
DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: pods.metrics.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a test double"}
spec:
  group: metrics.k8s.io
  scope: Namespaced
  names: {plural: pods, singular: podmetrics, kind: PodMetrics}
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


@contextlib.contextmanager
def published(kube, namespace, selector):
    """Until the block ends, publish the CPU usage of the selected pods, which must have one container each."""
    kube.apply(DEFINITION)
    kube.wait(lambda: _is_served(kube), "the metrics API is served", 60)
    stopped = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(_publish, kube, namespace, selector, stopped)
        try:
            yield
        finally:
            stopped.set()
            publishing.result()


def _is_served(kube):
    try:
        return CustomObjectsApi(kube.core.api_client).list_cluster_custom_object(*VERSION.split("/"), "pods")
    except ApiException:
        return False


def _publish(kube, namespace, selector, stopped):
    previous = {}
    while not stopped.wait(2):
        labels = {pod["metadata"]["name"]: pod["metadata"]["labels"] for pod in kube.pods(namespace, selector)}
        for sample in _cpu_samples(kube):
            name = sample.labels["pod"]
            if sample.labels["namespace"] != namespace or name not in labels:
                continue
            before, previous[name] = previous.get(name, sample), sample
            if (window_s := sample.timestamp - before.timestamp) <= 0:
                continue
            usage = {"cpu": f"{round(1e9 * (sample.value - before.value) / window_s)}n"}
            metrics = {
                "apiVersion": VERSION,
                "kind": "PodMetrics",
                "metadata": {"name": name, "namespace": namespace, "labels": labels[name]},
                "timestamp": f"{datetime.datetime.fromtimestamp(sample.timestamp, datetime.UTC):%FT%TZ}",
                "window": f"{window_s:.3f}s",
                "containers": [{"name": sample.labels["container"], "usage": usage}],
            }
            kube.apply(json.dumps(metrics))


def _cpu_samples(kube):
    text = kube.core.connect_get_node_proxy_with_path("n1", "metrics/resource", _preload_content=False).data.decode()
    samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
    return [sample for sample in samples if sample.name == "container_cpu_usage_seconds_total"]
