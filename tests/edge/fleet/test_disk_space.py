"""A rollout is refused before its upload if the bundle does not fit."""

import dataclasses
import gzip
import random
import re

import pytest

from edge.fleet import disk_space
from edge.fleet.doctor import findings
from edge.fleet.manifest import Blob
from tests.edge.fleet.test_doctor import DISK, NOW, WELL
from tests.support.fleet import made
from tests.support.fleet.mirror import tar

LAYER = "c" * 64
COMPRESSED = 2_900_000_000
UNPACKED = 5_300_000_000
STORE = "DiskOf(path=/var/lib/rancher/k3s/agent/containerd)"
INSTALLED = {"K3sState()": {"version": "v1.34.1+k3s1"}}


@pytest.fixture
def session(tmp_path):
    """A site whose image has a layer with the sizes of site-cuda. Only gzip's header and trailer are on disk."""
    made.sandbox_bundle(tmp_path)
    session = made.sandboxes(tmp_path, {"a": {}})
    (tmp_path / "bundle/blobs" / LAYER).write_bytes(b"\x1f\x8b" + (UNPACKED % 2**32).to_bytes(4, "little"))
    (image,) = session.wanted["a"].images
    image = dataclasses.replace(image, blobs=(*image.blobs, Blob(sha256=LAYER, size_bytes=COMPRESSED)))
    session.wanted["a"] = dataclasses.replace(session.wanted["a"], images=(image,))
    return session


def disk(free_mib=0, mount="/"):
    """A disk of which K3s keeps 1 GB free."""
    return {"size_mib": 20 * 10**9 >> 20, "free_mib": free_mib, "mount": mount}


@pytest.mark.parametrize(
    ("facts", "needed_gb"),
    [
        ({}, {"/": 12.1}),
        ({DISK: disk(12 * 1024)}, {}),
        ({STORE: disk(mount="/images")}, {"/": 2.9, "/images": 9.2}),
        ({"Blobs()": {f"{LAYER}.part": 10**9}}, {"/": 11.1}),
        (INSTALLED | {"Blobs()": {LAYER: COMPRESSED}, "Images()": {"pause:3": "x"}}, {"/": 9.2}),
        (INSTALLED | {"Blobs()": {LAYER: COMPRESSED}, "Images()": {"registry.test/fl-site:0.7.0": "x"}}, {"/": 1.0}),
    ],
    ids=["bare", "fits", "two disks", "partly uploaded", "not imported", "upgrade"],
)
def test_only_what_the_host_lacks_is_counted(session, facts, needed_gb):
    shortages = disk_space.shortages(session.wanted["a"], {DISK: disk(), **facts})
    matches = [re.search(r"on (\S+), about (\d+)", finding) for finding, _ in shortages]
    assert {match[1]: round(int(match[2]) * 2**20 / 1e9, 1) for match in matches} == needed_gb


@pytest.mark.parametrize("is_running", [True, False])
def test_a_rollout_that_adds_nothing_needs_no_space(session, is_running):
    desired = session.wanted["a"]
    images = {image.reference: image.digest for image in desired.images if is_running}
    answers = INSTALLED | {DISK: disk(), "Blobs()": desired.blobs, "Images()": images}
    assert not list(disk_space.shortages(desired, answers))


def test_the_unpacked_size_is_read_from_a_layer_if_it_is_plausible(tmp_path):
    def estimate(content):
        (tmp_path / "layer").write_bytes(content)
        return disk_space.unpacked_bytes(tmp_path / "layer", len(content))

    layer = tar({"file": random.Random(1).randbytes(50_000).hex().encode()}, gzipped=False)
    assert estimate(layer) == estimate(gzip.compress(layer)) == len(layer)
    two_members = gzip.compress(layer) + gzip.compress(b"")
    assert estimate(two_members) == 3 * len(two_members)


def test_the_doctor_compares_the_free_space_with_the_bundle(session):
    desired = session.wanted["a"]
    results = findings(session.fleet, desired.site, WELL | {DISK: disk(10_240)}, now=NOW, desired=desired)
    assert [finding.level for finding in results if finding.check == "disk"] == ["problem"]


def test_a_gpu_image_is_not_uploaded_to_a_host_with_10_gib(session):
    host = session.host("a")
    df = host.file("/usr/local/bin/df")
    df.write_text("#!/bin/sh\necho Filesystem; echo /dev/sda1 20971520 10485760 10485760 50% /\n")
    df.chmod(0o755)
    with session.connect(executes=True) as connections:
        (answer,) = connections.each(["a"], "stage", parallel=1)
    assert re.search(r"10240 MiB are free on /, about 116\d\d are needed", answer.error)
    assert not host.file("/var/lib/fedfleet/blobs").exists()


def test_only_the_upload_counts_if_the_clusters_image_store_is_unknown(session):
    desired = session.wanted["a"]
    kubernetes = dataclasses.replace(desired.site.kubernetes, kubeconfig="/root/.kube/config")
    desired = dataclasses.replace(
        desired, site=dataclasses.replace(desired.site, distro="existing", kubernetes=kubernetes)
    )
    assert list(disk_space.shortages(desired, {DISK: disk(2000)}))
    assert not list(disk_space.shortages(desired, {DISK: disk(3000)}))
