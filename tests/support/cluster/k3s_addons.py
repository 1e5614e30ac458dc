"""The objects that K3s's own controllers would create, and on which the charts' K3s presets rely."""

import contextlib
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

NODE = "n1"
DEFAULT_CLASS = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local-path, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
"""


def provide_volume(kube):
    """Create a volume for one claim of the class ``local-path``: of type ``local``, so that ``fsGroup`` applies."""
    name = f"pvc-{uuid.uuid4()}"
    directory = kube.state / "volumes" / name
    directory.mkdir(parents=True)
    directory.chmod(0o777)
    kube.apply(f"""
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: local-path}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec:
  capacity: {{storage: 20Gi}}
  accessModes: [ReadWriteOnce]
  storageClassName: local-path
  local: {{path: {directory}}}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{NODE}]}}]}}]
""")


def provide_default_class(kube, volumes):
    """Make ``local-path`` the default class, with this many volumes. It then takes every claim that names no class."""
    for _ in range(volumes):
        provide_volume(kube)
    kube.delete("StorageClass", "local-path", version="storage.k8s.io/v1")  # the fleet needs a provisioner's
    kube.apply(DEFAULT_CLASS)


def provide_load_balancer(kube, namespace, service):
    """Open the port of a LoadBalancer Service at the node's address."""
    status = {"loadBalancer": {"ingress": [{"ip": kube.node_address}]}}
    kube.core.patch_namespaced_service_status(service, namespace, {"status": status})


@contextlib.contextmanager
def load_balancers(kube):
    """Provide each LoadBalancer Service that is created until the block ends."""
    stopped = threading.Event()

    def keep_providing():
        while not stopped.wait(3):
            for service in kube.list("Service"):
                if service["spec"]["type"] == "LoadBalancer" and not service["status"]["loadBalancer"]:
                    provide_load_balancer(kube, service["metadata"]["namespace"], service["metadata"]["name"])

    with ThreadPoolExecutor(1) as pool:
        controller = pool.submit(keep_providing)
        try:
            yield
        finally:
            stopped.set()
            controller.result()


def advertise_gpu(kube):
    """Create the RuntimeClass ``nvidia``, and have the node offer a GPU that does not exist."""
    kube.apply("{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: nvidia}, handler: runc}")
    kube.core.patch_node_status(NODE, {"status": {"capacity": {"nvidia.com/gpu": "1"}}})
    kube.wait(lambda: kube.get("Node", NODE)["status"]["allocatable"].get("nvidia.com/gpu"), "the advertised GPU")
