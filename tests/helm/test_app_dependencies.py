"""The wheelhouse and the images per app, from the fleet file through the chart to the site's configuration."""

import json
from pathlib import Path

import pytest

from edge.fleet.config import Fleet
from edge.fleet.desired_state import chart_values
from edge.runner.executors.pods.config import PodConfig
from edge.site_file import SiteFile
from fl.config import load
from fl.config.toml import parse_toml
from fl.errors import ConfigError
from tests.support.charts import NEWEST, manifests, only, refusal
from tests.support.fleet import made

DATA = [{"name": "wheels", "path": "/srv/wheels"}, {"name": "scans", "path": "/srv/scans"}]
IMAGES = {"acme/segmentation": "registry.example.org/segmentation:1.4"}


def files(documents):
    data = only(documents, "ConfigMap")["data"]
    return load(SiteFile, parse_toml(data["site.toml"], "")), load(PodConfig, parse_toml(data["pods.toml"], ""))


def test_the_fleet_files_wheelhouse_and_app_images_reach_the_site():
    fleet = Fleet.from_dict(made.fleet_values({"a": {"data": DATA, "wheelhouse": "wheels", "app_images": IMAGES}}))
    values = chart_values(fleet, fleet.sites[0], ())
    options = [f"--set-json={key}={json.dumps(values[key])}" for key in ("data", "wheelhouse", "tasks")]
    site, pods = files(manifests("fl-site", "minimal", NEWEST, *options))
    assert (site.wheelhouse, site.data_dir) == (Path("/data/wheels"), Path("/data/scans"))
    assert (pods.app_images, pods.mounts["data-wheels"]) == (IMAGES, "/data/wheels")


def test_a_wheelhouse_may_be_a_directory_of_a_data_volume():
    site, _ = files(manifests("fl-site", "every-option"))
    assert (site.wheelhouse, site.wheelhouse_mib) == (Path("/data/reports/wheels"), 512)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("wheelhouse.volume=wheels", "which is not an entry of data"),
        ("wheelhouse.subPath=../etc", "must be relative"),
        ("tasks.appImages.app=image:1", "publisher/name or its SHA-256"),
        ("tasks.appImages.acme/app=registry:5000/image", "not pinned"),
        ("tasks.appImages.acme/app=image:1,runner.mode=warm", "needs runner.mode pod"),
    ],
)
def test_the_chart_refuses_invalid_values(values, words):
    assert words in refusal("fl-site", "--set", values)


@pytest.mark.parametrize(
    ("site", "words"),
    [({"wheelhouse": "/srv/wheels"}, "not the name of an entry of data"), ({"app_images": {"a/b": "c"}}, "not pinned")],
)
def test_the_fleet_file_refuses_invalid_values(site, words):
    with pytest.raises(ConfigError, match=words):
        Fleet.from_dict(made.fleet_values({"a": {"data": DATA, **site}}))
