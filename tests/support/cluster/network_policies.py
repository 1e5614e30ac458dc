"""A NetworkPolicy controller for a test cluster of one node, whose plain bridge enforces nothing.

Neither Debian nor conda-forge has such a controller. This one turns ingress and egress rules into iptables rules on the
node, for IPv4. Connections from the node, such as probes, always pass. A field that it does not implement is an error.
"""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

SYNC_INTERVAL_S = 1.0
HOOKS = (("FORWARD", "Ingress"), ("FORWARD", "Egress"), ("INPUT", "Egress"))
"""The built-in chains, and the chains of ours to which they jump."""
OWN_ADDRESS = {"Ingress": "-d", "Egress": "-s"}
PEER_ADDRESS = {"Ingress": "-s", "Egress": "-d"}
PEERS = {"Ingress": "from", "Egress": "to"}


@contextlib.contextmanager
def enforced(kube, *, namespaces=()):
    """Enforce all NetworkPolicies of a cluster until the block ends, also for pods that start meanwhile.

    With ``namespaces``, the pods of parallel tests are unaffected. A new pod is then open until the next sync.
    """
    stopped = threading.Event()

    def sync():
        kube.on_node_network("iptables-restore", "--noflush", stdin=_table(kube, namespaces))

    def keep_in_sync():
        while not stopped.wait(SYNC_INTERVAL_S):
            sync()

    sync()
    for hook, chain in HOOKS:
        kube.on_node_network("iptables", "-I", hook, "-j", chain)
    with ThreadPoolExecutor(1) as pool:
        controller = pool.submit(keep_in_sync)
        try:
            yield
        finally:
            stopped.set()
            for hook, chain in HOOKS:
                kube.on_node_network("iptables", "-D", hook, "-j", chain)
            controller.result()


def allowed_matches(policies, pod, direction, pods, namespace_labels):
    """Return iptables matches for the connections that a pod may have, or ``None`` if no policy isolates it.

    Args:
        policies: NetworkPolicies; those of other namespaces are ignored.
        pod: The pod.
        direction: ``Ingress`` or ``Egress``.
        pods: The pods that a rule can select as peers.
        namespace_labels: The labels of each namespace, by name.
    """
    namespace = pod["metadata"]["namespace"]
    specs = [policy["spec"] for policy in policies if policy["metadata"]["namespace"] == namespace]
    specs = [spec for spec in specs if direction in spec["policyTypes"] and _selects(spec["podSelector"], _labels(pod))]
    if not specs:
        return None
    matches = []
    for rule in (rule for spec in specs for rule in spec.get(direction.lower(), ())):
        ports = [_port_match(port) for port in rule.get("ports", ())] or [""]
        for peer in rule.get(PEERS[direction]) or [{"ipBlock": {"cidr": "0.0.0.0/0"}}]:
            for address in _addresses(peer, namespace, pods, namespace_labels):
                matches += [f"{PEER_ADDRESS[direction]} {address} {port}" for port in ports]
    return matches


def _table(kube, namespaces):
    policies = kube.list("NetworkPolicy", version="networking.k8s.io/v1")
    namespace_labels = {namespace["metadata"]["name"]: _labels(namespace) for namespace in kube.list("Namespace")}
    pods = [pod for pod in kube.list("Pod") if pod["status"].get("podIP")]
    lines = ["*filter", ":Ingress -", ":Egress -"]
    for direction, own_address in OWN_ADDRESS.items():
        lines.append(f"-A {direction} -m conntrack --ctstate ESTABLISHED,RELATED -j RETURN")
        for pod in pods:
            if namespaces and pod["metadata"]["namespace"] not in namespaces:
                continue
            prefix = f"-A {direction} {own_address} {pod['status']['podIP']}"
            matches = allowed_matches(policies, pod, direction, pods, namespace_labels)
            if matches is None:
                lines.append(f"{prefix} -j RETURN")
            else:
                lines += [f"{prefix} {match} -j RETURN" for match in matches]
                lines.append(f"{prefix} -j REJECT")
        if not namespaces:
            # A new pod has no rules yet. TCP repeats its dropped packets after the next sync.
            lines.append(f"-A {direction} {own_address} {kube.pod_cidr} -j DROP")
    return "\n".join([*lines, "COMMIT", ""])


def _addresses(peer, namespace, pods, namespace_labels):
    if "ipBlock" in peer:
        assert set(peer["ipBlock"]) == {"cidr"}, peer
        cidr = peer["ipBlock"]["cidr"]
        return [] if ":" in cidr else [cidr]
    namespaces = [namespace]
    if "namespaceSelector" in peer:
        namespaces = [name for name, labels in namespace_labels.items() if _selects(peer["namespaceSelector"], labels)]
    candidates = [pod for pod in pods if pod["metadata"]["namespace"] in namespaces]
    return [pod["status"]["podIP"] for pod in candidates if _selects(peer.get("podSelector", {}), _labels(pod))]


def _port_match(port):
    assert set(port) == {"protocol", "port"}, port
    return f"-p {port['protocol']} --dport {port['port']:d}"


def _selects(selector, labels):
    assert set(selector) <= {"matchLabels"}, selector
    return selector.get("matchLabels", {}).items() <= labels.items()


def _labels(resource):
    return resource["metadata"].get("labels", {})
