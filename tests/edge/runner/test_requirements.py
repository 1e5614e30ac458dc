"""A real runner and real task pod agents report on an app's requirements, and use the wheelhouse."""

import hashlib

import pytest

from edge.home import Home
from edge.runner.config import Limits
from edge.runner.executors.interface import Execution
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.executor import PodExecutor
from edge.runner.task import clientapp
from fl.config import load
from fl.errors import ConfigError
from fl.flower.wire import messages
from fl.protocol.requirements import REPORT_KEY, REQUIREMENTS_MESSAGE_TYPE, Report, Unmet
from tests.edge.runner.executors.pods.test_pod_datasets import cluster  # noqa: F401
from tests.edge.runner.executors.pods.test_pods import IMAGE, write_message
from tests.support.egress import entries
from tests.support.local_pods import runner_keys
from tests.support.policies import opened
from tests.support.wheels import app_requiring, build_wheel

USES_TOOL = """
import sys, tool
@app.train()
def train(message, context):
    context.state["seen"] = ConfigRecord({"version": tool.VERSION})
    return reply(message, version=tool.VERSION, is_last=tool.__file__.startswith(sys.path[-1]))
"""
OTHER_IMAGE = "registry.example/probe:1"


def check(site, bundle):
    return Report.decode(site.ask(bundle, kind=REQUIREMENTS_MESSAGE_TYPE).content[REPORT_KEY][REPORT_KEY])


def test_a_runner_reports_on_an_admitted_app_without_running_it(make_site, tmp_path):
    site = make_site()
    bundle = app_requiring(["numpy", "tool"], f"open({str(tmp_path / 'ran')!r}, 'w')\nimport tool")
    assert check(site, bundle) == Report((Unmet(1, "missing"),), cannot_start=True)
    assert not (tmp_path / "ran").exists()
    assert [entry["outcome"] for entry in entries(Home(site.home)) if "outcome" in entry] == ["sent"]


def test_an_app_that_is_not_admitted_gets_no_report_and_no_packages(make_site, tmp_path):
    site = make_site(wheelhouse=str(build_wheel(tmp_path / "wheels", "tool").parent))
    site.policy.write_text(opened("[apps]\nallow = []\n"))
    assert site.ask(app_requiring(["tool"]), kind=REQUIREMENTS_MESSAGE_TYPE).error.code == messages.REFUSED
    assert not (site.work / "packages").exists()


@pytest.mark.parametrize("warm_apps", [3, 0])
def test_a_task_imports_its_own_packages_from_the_wheelhouse(make_site, tmp_path, warm_apps):
    (wheels := tmp_path / "wheels").mkdir()
    site, bundle = make_site(wheelhouse=str(wheels), warm_apps=warm_apps), app_requiring(["tool"], USES_TOOL)
    assert site.ask(bundle).has_error()
    for version in ("1.0", "2.0"):
        build_wheel(wheels, "tool", version)
        assert check(site, bundle) == Report()
        assert dict(site.ask(bundle).content["answer"]) == {"version": version, "is_last": True}
    # Without a check, the first task installs the packages.
    assert site.ask(app_requiring(["tool<2"], USES_TOOL)).content["answer"]["version"] == "1.0"
    assert site.ask(app_requiring([], USES_TOOL)).has_error()


def test_an_apps_image_is_chosen_by_its_digest_before_its_name():
    config = load(PodConfig, {"image": IMAGE, "app_images": {"acme/app": "by-name:1", "a" * 64: "by-digest:1"}})
    apps = [("a" * 64, "acme/app"), ("b" * 64, "acme/app"), ("b" * 64, "acme/other")]
    assert [config.for_app(*app).image for app in apps] == ["by-digest:1", "by-name:1", IMAGE]


@pytest.mark.parametrize(
    ("images", "words"), [({"app": "image:1"}, "publisher/name or its SHA-256"), ({"acme/app": "image"}, "not pinned")]
)
def test_an_invalid_image_for_an_app_is_refused(images, words):
    with pytest.raises(ConfigError, match=words):
        load(PodConfig, {"image": IMAGE, "app_images": images})


@pytest.fixture
def pods(cluster, tmp_path):  # noqa: F811
    """Return a function that starts a pod executor, and returns it with an app and an input file."""
    started = []

    def start(bundle, wheelhouse=None, **keys):
        keys |= {"image": IMAGE, **runner_keys()}
        (tmp_path / "home/secagg").mkdir(parents=True)
        options = {"site": "berlin", "home": tmp_path / "home", "work": tmp_path / "work", "say": print}
        config, limits = load(PodConfig, keys), Limits(time_s=300.0)
        started.append(PodExecutor(cluster, config, limits, 1, wheelhouse=wheelhouse, wheelhouse_mib=8, **options))
        app = clientapp.unpack(bundle, hashlib.sha256(bundle).hexdigest(), tmp_path / "work")
        write_message(tmp_path / "received.parcel", app.digest)
        return started[0], app, tmp_path / "received.parcel"

    yield start
    started[0].close()


def test_the_pod_that_checked_an_app_has_its_image_and_wheels_and_runs_its_first_task(pods, cluster, tmp_path):  # noqa: F811
    wheels = build_wheel(tmp_path / "wheels", "tool").parent
    mounts = {"scans": "/data/scans", "wheels": str(wheels), "other": "/data/other"}
    executor, app, received = pods(
        app_requiring(["tool", "absent"], USES_TOOL),
        wheels,
        app_images={"tests/probe": OTHER_IMAGE},
        volumes=[{"name": name} for name in mounts],
        mounts=mounts,
    )
    options = {"beat": lambda: None, "dataset_path": tmp_path.joinpath("/data/scans")}
    report = executor.check_requirements(app, received, **options)
    assert report == Report((Unmet(1, "missing", "the wheelhouse has no compatible wheel of absent"),))
    executor.settle()
    outcome = executor.run(Execution(app, received, tmp_path / "answered.parcel", **options))
    assert (outcome.failure, outcome.raised) == ("", "")
    context = messages.context_from_bytes(clientapp.read_reply(tmp_path / "answered.parcel").context)
    assert context.state["seen"]["version"] == "1.0"
    (manifest,) = cluster.created
    (container,) = manifest["spec"]["containers"]
    assert container["image"] == OTHER_IMAGE
    assert [mount["name"] for mount in container["volumeMounts"] if mount["name"] in mounts] == ["scans", "wheels"]


@pytest.mark.extended
def test_the_check_requests_no_gpu(pods, cluster):  # noqa: F811
    cluster.allocatable = lambda selector: [{"nvidia.com/gpu": "1"}]
    executor, app, received = pods(app_requiring(["tool"]), limits={"memory": "1Gi", "nvidia.com/gpu": "1"})
    assert len(executor.check_requirements(app, received, beat=lambda: None).unmet) == 1
    assert cluster.created[0]["spec"]["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}
