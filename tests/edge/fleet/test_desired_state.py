"""Each site's proxy, task image and GPU requirements, and the values that depend on its cluster."""

import json

import pytest

from edge.fleet import bundle, placement, task_images
from edge.fleet.centre import CentreSiteStatus
from edge.fleet.config import Fleet
from edge.fleet.desired_state import wanted
from edge.fleet.rollout import plan
from fl.errors import ConfigError
from tests.support.fleet import made

EXISTING = {"distro": "existing", "kubernetes": {"kubeconfig": "/etc/kubeconfig"}}
DATA = {"data": [{"name": "records", "path": "/srv/data"}]}
CUDA = {"fl-site-cuda": ("13.0", "580", "7.5"), "fl-site-cuda12": ("12.6", "525", "5.0")}


def build(folder, names=("fl-site-cuda", "fl-site-cuda12", "fl-site-torch"), cuda=CUDA):
    source, images = folder / "source", made.bundle_images()
    source.mkdir()
    for name in names:
        keys = (f"dev.fedfleet.{key}" for key in ("cuda", "min-driver", "min-compute-capability"))
        config = json.dumps({"config": {"Labels": dict(zip(keys, cuda.get(name, ()), strict=False))}}).encode()
        made.image_archive(source / f"{name}.tar", layers=[name.encode()], config=config)
        only = "gpu" if "cuda" in name else ""
        images.append({"reference": f"r.test/{name}:1", "archive": f"{name}.tar", "value": "tasks.image", "only": only})
    bundle.build(made.bundle_source(source, images=images), folder / "bundle")
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return build(tmp_path_factory.mktemp("bundle"))


def desired(folder, site, **changes):
    return wanted(Fleet.from_dict(made.fleet_values({"a": site}, **{"defaults": {}} | changes), beside=folder))["a"]


@pytest.mark.parametrize(
    ("site", "url", "secret"),
    [
        ({}, "http://shared:3128", "shared"),
        ({"proxy": {"secret": "own"}}, "http://shared:3128", "own"),
        ({"proxy": {"url": "http://own:8080"}}, "http://own:8080", ""),
        ({"proxy": {"url": "http://own:8080", "credentials_file": "login"}}, "http://own:8080", "fl-site-proxy"),
        ({"proxy": {"url": ""}}, "", ""),
        ({"values": {"gateway": {"proxy": "http://raw:1"}}}, "http://raw:1", "shared"),
    ],
)
def test_a_site_has_its_own_proxy_or_the_default_one(folder, site, url, secret):
    proxy = desired(folder, site, defaults={"proxy": {"url": "http://shared:3128", "secret": "shared"}}).proxy
    assert (proxy.url, proxy.secret) == (url, secret)


@pytest.mark.parametrize(
    ("gpu", "name", "driver", "capability"),
    [
        ({}, "fl-site-torch", "550", ""),
        ({"count": 4}, "fl-site-cuda", "580", "7.5"),
        ({"count": 1, "cuda": 12}, "fl-site-cuda12", "525", "5.0"),
        ({"count": 1, "min_driver": "550"}, "fl-site-cuda", "580", "7.5"),
        ({"count": 1, "cuda": 12, "min_driver": "570"}, "fl-site-cuda12", "570", "5.0"),
    ],
)
def test_a_site_gets_one_task_image_and_its_requirements(folder, gpu, name, driver, capability):
    state = desired(folder, {"gpu": gpu})
    assert [image.reference for image in state.images if image.value == "tasks.image"] == [f"r.test/{name}:1"]
    assert state.parsed_values["tasks"]["image"]["repository"] == f"r.test/{name}"
    assert (state.site.gpu.required_driver, state.site.gpu.min_compute_capability) == (driver, capability)


def test_a_cuda_version_that_the_bundle_lacks_is_refused(folder):
    with pytest.raises(ConfigError, match=r"CUDA versions are: 13\.0, 12\.6"):
        desired(folder, {"gpu": {"count": 1, "cuda": 11}})


@pytest.mark.parametrize(("gpu", "count"), [({"count": 4}, 1), ({"count": 4, "per_task": 4}, 4), ({}, 0)])
def test_a_task_pod_requests_one_gpu_by_default(folder, gpu, count):
    assert desired(folder, {"gpu": gpu}).parsed_values["gpu"]["count"] == count


@pytest.mark.parametrize(
    ("gpu", "idle_s"), [({"count": 1, "idle_s": 600}, 600), ({"count": 1}, None), ({"idle_s": 0}, None)]
)
def test_idle_s_dedicates_a_gpu_and_does_not_affect_a_site_without_one(folder, gpu, idle_s):
    assert desired(folder, {"gpu": gpu}).parsed_values["tasks"].get("idleSeconds") == idle_s


@pytest.mark.parametrize(
    ("names", "site", "on_host", "words"),
    [
        ([], {}, [], "no image for its task pods"),
        ([], {}, ["localhost/fl-site-torch:0.7.1"], ""),
        ([], {"values": {"runner": {"mode": "warm"}}}, [], ""),
        (["fl-site-torch"], {}, [], ""),
        (["fl-site-torch"], {"gpu": {"count": 1}}, [], "supports only CPUs"),
    ],
)
def test_a_site_needs_a_suitable_task_image(tmp_path, names, site, on_host, words):
    state = desired(build(tmp_path, names), site)
    problem = task_images.problem(state.site, state.parsed_values, state.version, on_host)
    assert words in problem
    assert bool(problem) == bool(words)


def facts(*, storage=(), **node):
    nodes = [{"name": name, "hostname": name, "boot_id": name, "is_schedulable": True} for name in ("other", "edge")]
    nodes[1] |= node
    volumes = {"classes": [], "default_class": "", "has_claim": False, "claim_node": "", **dict(storage)}
    return {"Nodes()": nodes, "BootId()": "edge", "Storage()": volumes}


@pytest.mark.parametrize(
    ("site", "answers", "node", "warning"),
    [
        (DATA, facts(), "edge", ""),
        (EXISTING, facts(), "edge", ""),
        (DATA, facts(hostname="edge-label"), "edge-label", ""),
        ({}, facts(), "", ""),
        (DATA | {"values": {"nodeName": ""}}, facts(), "", ""),
        (DATA | {"values": {"tasks": {"nodeSelector": {"pool": "gpu"}}}}, facts(), "", ""),
        (DATA, facts(boot_id="x"), "", "cannot be identified"),
        (DATA, facts(is_schedulable=False), "", "tainted or cordoned"),
        (DATA, facts(storage={"claim_node": "other"}), "", "volume is on node other"),
    ],
)
def test_pods_are_pinned_to_the_host_unless_they_could_not_run_there(folder, site, answers, node, warning):
    found = placement.node_name(desired(folder, site), answers)
    assert (found[0], bool(found[1])) == (node, bool(warning))
    assert warning in found[1]


@pytest.mark.parametrize(
    ("values", "storage", "needs_claim", "words"),
    [
        ({}, {"classes": ["fast"], "default_class": "fast"}, True, ""),
        ({}, {"has_claim": True}, True, ""),
        ({"storageClassName": "fast"}, {"classes": ["fast"]}, True, ""),
        ({"persistent": False}, {"classes": ["fast"], "default_class": "fast"}, False, ""),
        ({}, {"classes": ["fast"]}, True, "no default StorageClass"),
        ({}, {"default_class": "static"}, True, "static provisions no volumes"),
        ({}, {"classes": ["microk8s-hostpath"], "default_class": "microk8s-hostpath"}, True, "busybox"),
        ({"persistent": True}, {"default_class": "static"}, False, ""),
        ({"existingClaim": "own"}, {}, False, ""),
    ],
)
def test_a_site_whose_claim_would_stay_pending_is_refused(folder, values, storage, needs_claim, words):
    state = desired(folder, EXISTING | {"values": {"storage": values}})
    problem = placement.storage_problem(state, facts(storage=storage))
    assert (placement.needs_own_claim(state), bool(problem)) == (needs_claim, bool(words))
    assert words in problem


def test_a_plan_shows_the_repair_of_an_expired_site(folder):
    seen = CentreSiteStatus(False, "", has_expired=True)
    planned = plan.planned(desired(folder, {}), {"answers": {}, "changes": []}, "", seen)
    assert "the certificate has expired" in planned.changes["identity"][0]
