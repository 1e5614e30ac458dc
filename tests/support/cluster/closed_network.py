"""Test clusters in the network namespace of the tests, which has no route out and acts as the router between them."""

import contextlib
import os
import subprocess

import pytest

from tests.support.cluster.built import TESTED
from tests.support.cluster.kube import Kube, script

VM_NODE = "vm"
ON_VM = {
    "nodeSelector": {"kubernetes.io/hostname": VM_NODE},
    "tolerations": [{"key": "emulated", "operator": "Exists"}],
}
"""The part of a pod's specification, or of a chart's values, that selects the node under QEMU."""


@contextlib.contextmanager
def cluster(index, *images):
    """Yield a new cluster with these images."""
    _require_closed()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    _script(index, "down.sh")
    try:
        _script(index, "up.sh")
        _script(index, "images.sh", *images)
        yield Kube(index)
    finally:
        _script(index, "down.sh")


def add_vm(kube, *images):
    """Start the node under QEMU with these images, and wait until it is ready."""

    def is_ready():
        node = kube.get("Node", VM_NODE)
        conditions = node["status"].get("conditions", ()) if node else ()
        return any((condition["type"], condition["status"]) == ("Ready", "True") for condition in conditions)

    _script(kube.index, "vm.sh", *images)
    try:
        kube.wait(is_ready, "the node under QEMU is ready", 900)
    except AssertionError:
        subprocess.run(["tail", "-n", "40", "qemu.log", "vm.log"], cwd=kube.state / "logs", check=False)
        raise


def forward_only(address, port, *, registry):
    """Put every cluster behind NAT, from where it can connect only to one port, and to a registry on the router."""
    _require_closed()
    registry_host, registry_port = registry.split(":")
    rules = f"""\
*filter
-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A INPUT -d {registry_host} -p tcp --dport {registry_port} -j ACCEPT
-A INPUT ! -i lo -j REJECT
-A FORWARD -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A FORWARD -d {address} -p tcp --dport {port} -j ACCEPT
-A FORWARD -j REJECT
COMMIT
*nat
-A POSTROUTING -d {address} -p tcp --dport {port} -j MASQUERADE
COMMIT
"""
    subprocess.run(["iptables-restore"], input=rules, text=True, check=True)
    subprocess.run(["sysctl", "-qw", "net.ipv4.ip_forward=1"], check=True)


def _require_closed():
    routes = subprocess.run(["ip", "route"], capture_output=True, text=True, check=False).stdout.splitlines()
    if "FEDFLEET_TESTED_IMAGES" not in os.environ or any(" dev fedfleet" not in route for route in routes):
        pytest.fail("these tests need their own network namespace: run bash .ci/cluster kernel, or sites")


def _script(index, name, *images):
    archives = [str(TESTED / f"{image}.tar") for image in images]
    script(name, *archives, FEDFLEET_CLUSTER_INDEX=str(index))
