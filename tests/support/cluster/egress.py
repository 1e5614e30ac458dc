"""NetworkPolicies enforced for what leaves one pod, which the test cluster's plain bridge does not do by itself.

As in K3s, they become rules of iptables; here in the pod's own network namespace. Peers that are named by labels get a
rule only if the caller lists their pods, so this is stricter than a cluster, never laxer.
"""

import contextlib
import subprocess

from tests.support.cluster.kube import STATE
from tests.support.cluster.network_policies import allowed_matches


@contextlib.contextmanager
def enforced(policies, pod, *, neighbours=(), cut=""):
    """Until the block ends, the pod opens no connection that these policies do not allow.

    Args:
        policies: The NetworkPolicies of the pod's namespace.
        pod: The pod.
        neighbours: Pods of the same namespace, which the policies may select as peers.
        cut: An ``address:port`` to which all packets are dropped, also those of open connections.
    """
    allowed = allowed_matches(policies, pod, "Egress", neighbours, {})
    assert allowed is not None, "no policy isolates the pod"
    address, _, port = cut.partition(":")
    rules = [f"-d {address} -p tcp --dport {port} -j DROP"] if cut else []
    rules += [
        "-o lo -j ACCEPT",
        "-m conntrack --ctdir REPLY -j ACCEPT",
        *(f"{match} -j ACCEPT" for match in allowed),
        "-j REJECT",
    ]
    _restore(pod, rules)
    try:
        yield
    finally:
        _restore(pod, [])


def _restore(pod, rules):
    container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    pid = (STATE / "containerd/state/io.containerd.runtime.v2.task/k8s.io" / container / "init.pid").read_text()
    node = (STATE / "init").read_text().strip()
    table = "\n".join(["*filter", *(f"-A OUTPUT {rule}" for rule in rules), "COMMIT", ""])
    network = f"--net=/proc/{node}/root/proc/{pid}/ns/net"
    subprocess.run(["nsenter", network, "iptables-restore"], input=table, text=True, check=True)
