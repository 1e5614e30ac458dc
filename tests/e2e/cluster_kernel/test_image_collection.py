"""The kubelet's garbage collection spares the images that the fleet pins.

The test has its own cluster, with Debian 13's containerd, and a small file system for images that it can fill.
"""

import hashlib
import json
import os
import shutil
import subprocess
import tarfile

import pytest

from edge.fleet import pins, tools
from edge.fleet.facts.pins import PinnedImages
from edge.fleet.facts.release import Images
from tests.support.cluster import closed_network
from tests.support.cluster.built import TESTED
from tests.support.cluster.kube import CACHE, script
from tests.support.fleet import cases

pytestmark = [pytest.mark.cluster, pytest.mark.extended("kernel")]

CLUSTER_INDEX = 6
# The threshold is the default. Only the delays are shorter.
KUBELET_FLAGS = (
    "--eviction-hard=imagefs.available<15% --minimum-image-ttl-duration=0s --eviction-pressure-transition-period=1s"
)


@pytest.fixture
def image_disk(tmp_path):
    path = tmp_path / "images"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1500m", "images", path], check=True)
    yield path
    subprocess.run(["umount", path], check=True)


@pytest.fixture
def kube(image_disk, monkeypatch):
    script("build.sh", "containerd")
    monkeypatch.setenv("PATH", str(CACHE / "containerd-trixie/usr/bin"), prepend=":")
    monkeypatch.setenv("FEDFLEET_CONTAINERD_FLAGS", f"--root={image_disk}")
    monkeypatch.setenv("FEDFLEET_KUBELET_FLAGS", KUBELET_FLAGS)
    with closed_network.cluster(CLUSTER_INDEX) as kube:
        yield kube


def shell(line, stdin=None):
    return subprocess.run(line, shell=True, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


class Host:
    """Runs the fleet's commands against the node's containerd. An image is the descriptor of its manifest."""

    def __init__(self, kube, home):
        self.ctr = f"ctr --address {kube.state}/containerd/containerd.sock -n k8s.io"
        self.home = home
        (home / "blobs").mkdir(parents=True)

    def listing(self):
        return shell(Images().command(self.ctr)).splitlines()

    def upload(self, archive):
        with tarfile.open(archive) as tar:
            files = {os.path.basename(member.name): member for member in tar if member.isfile()}
            for member in files.values():
                self._store(tar.extractfile(member).read())
            return json.load(tar.extractfile(files["index.json"]))["manifests"][0]

    def variant(self, image, author):
        """Return a distinct image with the same layers."""
        manifest = self._read(image)
        config = self._read(manifest["config"]) | {"author": author}
        manifest["config"] |= self._store(json.dumps(config).encode())
        return image | self._store(json.dumps(manifest).encode())

    def apply(self, reference, image, *, is_interrupted=False):
        """Run the fleet's import, or only its part before the pins, and return the number of commands."""
        manifest = self._read(image)
        blobs = [blob["digest"].removeprefix("sha256:") for blob in (image, manifest["config"], *manifest["layers"])]
        arguments = {"ctr": self.ctr, "reference": reference, "digest": image["digest"], "blobs": blobs}
        arguments |= {"media_type": image["mediaType"], "size_bytes": image["size"]}
        facts = {f"{fact}(ctr={self.ctr})": self.listing() for fact in ("Images", "PinnedImages")}
        commands = cases.run_case("images.imported", {"arguments": arguments, "facts": facts})
        for command in commands:
            line = command["run"].replace(f"{tools.HOME}/", f"{self.home}/")
            if is_interrupted:
                line = line.replace("images import -", "images import -; exit")
            shell(line, command.get("stdin"))
        return len(commands)

    def _store(self, content):
        digest = hashlib.sha256(content).hexdigest()
        (self.home / "blobs" / digest).write_bytes(content)
        return {"digest": f"sha256:{digest}", "size": len(content)}

    def _read(self, descriptor):
        return json.loads((self.home / "blobs" / descriptor["digest"].removeprefix("sha256:")).read_bytes())


def has_disk_pressure(kube):
    conditions = kube.get("Node", "n1")["status"]["conditions"]
    return any((condition["type"], condition["status"]) == ("DiskPressure", "True") for condition in conditions)


def test_a_pinned_task_image_survives_the_collection_of_unpinned_images_and_still_runs(kube, image_disk, tmp_path):
    host = Host(kube, tmp_path / "fleet")
    pause = host.upload(CACHE / "images/pause.tar")
    task = host.upload(TESTED / "site.tar")
    host.apply("localhost/pause:1", pause)
    assert [host.apply("localhost/task:1", task) for _ in range(2)] == [1, 0]
    host.apply("localhost/control:1", host.variant(pause, "control"), is_interrupted=True)
    for is_interrupted in (True, False):
        host.apply("localhost/repaired:1", host.variant(pause, "repaired"), is_interrupted=is_interrupted)
    for version in ("9", "10", "11", "12"):
        host.apply(f"localhost/upgraded:{version}", host.variant(pause, version))
    ((_, unpin),) = pins.superseded(PinnedImages().process(host.listing()), host.ctr)
    shell(unpin)

    def tags():
        return {name for name in Images().process(host.listing()) if "sha256:" not in name}

    imported = tags()
    usage = shutil.disk_usage(image_disk)
    shell(f"fallocate -l {usage.free - usage.total // 20} {image_disk}/filler")
    kube.wait(lambda: has_disk_pressure(kube), "disk pressure", 120)
    kube.wait(lambda: "localhost/control:1" not in tags(), "the removal of the control image", 120)
    (image_disk / "filler").unlink()
    kube.wait(lambda: not has_disk_pressure(kube), "the end of the collection", 120)
    assert imported - tags() == {"localhost/control:1", "localhost/upgraded:9"}

    container = {"name": "task", "image": f"localhost/task@{task['digest']}", "imagePullPolicy": "Never"}
    container["command"] = ["python", "-c", "import edge.runner.executors.pods.agent; print('ready for tasks')"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "task", "namespace": "default"}}
    kube.apply(json.dumps(pod | {"spec": {"restartPolicy": "Never", "containers": [container]}}))

    def has_ended():
        return kube.get("Pod", "task", "default")["status"]["phase"] in ("Succeeded", "Failed")

    kube.wait(has_ended, "the end of the task pod", namespaces=["default"])
    assert kube.logs("default", "task").strip() == "ready for tasks"
