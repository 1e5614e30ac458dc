"""NetworkPolicies enforced for what leaves one pod, which the test cluster's plain bridge does not do by itself.

As in K3s, they become rules of iptables; here in the pod's own network namespace. Peers that are named by labels get a
rule only if the caller lists their pods, so this is stricter than a cluster, never laxer.
"""

import contextlib
import subprocess

from tests.support.cluster.kube import STATE


@contextlib.contextmanager
def enforced(policies, pod, *, neighbours=(), cut=""):
    """Until the block ends, the pod opens no connection that these policies do not allow.

    Args:
        policies: The NetworkPolicies of the pod's namespace.
        pod: The pod.
        neighbours: Pods of the same namespace, which the policies may select as peers.
        cut: An ``address:port`` to which all packets are dropped, also those of open connections.
    """
    address, _, port = cut.partition(":")
    rules = [f"-d {address} -p tcp --dport {port} -j DROP"] if cut else []
    rules += [
        "-o lo -j ACCEPT",
        "-m conntrack --ctdir REPLY -j ACCEPT",
        *_allowed(policies, pod, neighbours),
        "-j REJECT",
    ]
    _restore(pod, rules)
    try:
        yield
    finally:
        _restore(pod, [])


def _allowed(policies, pod, neighbours):
    labels = pod["metadata"]["labels"].items()
    own = [it["spec"] for it in policies if it["spec"]["podSelector"].get("matchLabels", {}).items() <= labels]
    assert any("Egress" in spec["policyTypes"] for spec in own), "no policy isolates the pod"
    for rule in (rule for spec in own for rule in spec.get("egress", ())):
        peers = rule.get("to", [{"ipBlock": {"cidr": "0.0.0.0/0"}}])
        selectors = [peer["podSelector"]["matchLabels"].items() for peer in peers if set(peer) == {"podSelector"}]
        selected = [it for it in neighbours if any(one <= it["metadata"]["labels"].items() for one in selectors)]
        blocks = [{"cidr": it["status"]["podIP"]} for it in selected]
        for block in (*blocks, *(peer["ipBlock"] for peer in peers if "ipBlock" in peer)):
            assert "except" not in block
            if ":" not in block["cidr"]:
                for port in rule["ports"]:
                    yield f"-d {block['cidr']} -p {port['protocol']} --dport {port['port']} -j ACCEPT"


def _restore(pod, rules):
    container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    pid = (STATE / "containerd/state/io.containerd.runtime.v2.task/k8s.io" / container / "init.pid").read_text()
    node = (STATE / "init").read_text().strip()
    table = "\n".join(["*filter", *(f"-A OUTPUT {rule}" for rule in rules), "COMMIT", ""])
    network = f"--net=/proc/{node}/root/proc/{pid}/ns/net"
    subprocess.run(["nsenter", network, "iptables-restore"], input=table, text=True, check=True)
