"""Load each TOML and YAML block of the documentation with the code that reads that kind of file.

A block names its file after the language, as in ```` ```toml server.toml ````; GitHub does not display the name. A
block with ``[task]`` is a run file or a scenario and needs no name.
"""

import json
import tomllib

import jsonschema
import pytest
import yaml

from edge.fleet.bundle_file import BundleSource
from edge.fleet.config import Fleet, merged
from edge.owner.datasets import from_table
from edge.runner.executors.pods.config import PodConfig
from edge.site_file import SiteFile
from fl.config import load
from fl.policy.loader import Policy
from fl.runfile import options
from fl.runfile.population import read_fleet
from fl.strategies.registry import create
from fl.tasks import registry
from server.commands.model.model_gate import Gate
from server.settings.control_plane import ControlPlaneConfig
from server.settings.pipeline import PipelineConfig
from server.settings.server import ServerConfig
from simulations import Scenario
from tests.support import pages


def run_file(table):
    """A run file or a scenario, with the options of its task and its strategy."""
    config = Scenario.from_dict({"task": {"name": "digits"}} | table).config
    if ":" not in config.task["name"]:
        registry.create(config.task["name"], options(config.task))
    if ":" not in config.strategy["name"]:
        create(config.strategy["name"], options(config.strategy))


def pipeline_file(table):
    """A pipeline, with valid tables in place of the files that it names."""
    files = {"run": {"task": {"name": "digits"}}, "gate": {"votes": {"at_least": 1}}}
    config = PipelineConfig.from_dict(table | {key: files[key] for key in files if isinstance(table.get(key), str)})
    config.run_config()
    Gate.from_dict(config.gate or files["gate"])


def server_file(table):
    ControlPlaneConfig.of(load(ServerConfig, {"addresses": ["fl.example.org:8443"]} | table))


def fleet_file(table):
    least = {
        "fleet": {"name": "hospitals"},
        "gateway": {"addresses": ["fl.example.org:443"]},
        "release": {"version": "0.6.0", "bundle": "bundle"},
        "sites": [{"id": "berlin", "host": "192.0.2.10"}],
    }
    Fleet.from_dict(least | table)


def values_of(chart):
    folder = pages.ROOT / "helm" / chart
    schema = json.loads((folder / "values.schema.json").read_text())
    least = yaml.safe_load((folder / "ci" / "minimal.yaml").read_text())
    return lambda table: jsonschema.validate(merged(least, table), schema)


READERS = {
    "run.toml": run_file,
    "server.toml": server_file,
    "site.toml": lambda table: load(SiteFile, {"id": "berlin", "gateways": ["fl.example.org"]} | table),
    "policy.toml": Policy.from_tables,
    "datasets.toml": lambda table: [from_table(*entry) for entry in table["datasets"].items()],
    "gate.toml": lambda table: list(load(Gate, table).bounds()),
    "pipeline.toml": pipeline_file,
    "pods.toml": lambda table: load(PodConfig, table),
    "fleet.yaml": fleet_file,
    "bundle.yaml": lambda table: load(BundleSource, table),
    "fl-server.yaml": values_of("fl-server"),
    "fl-site.yaml": values_of("fl-site"),
    "pyproject.toml": lambda table: None,
    "config.toml": lambda table: None,
    "kserve.yaml": lambda table: None,
    "knative.yaml": lambda table: None,
    "raycluster.yaml": lambda table: None,
    "prometheus.yml": lambda table: None,
}
"""The loader for each file name. Files of other programs are only parsed."""


def files():
    """Every block of TOML or YAML, with the name of its file."""
    for page in pages.pages():
        for number, (language, name, text) in enumerate(pages.blocks(page)):
            if language in ("toml", "yaml"):
                name = name or ("run.toml" if "[task]" in text else "")
                yield pytest.param(name, text, id=f"{page}-{number}")


@pytest.mark.parametrize(("name", "text"), [*files()])
def test_each_documented_configuration_file_loads(name, text, tmp_path):
    if name == "sites.yaml":
        (tmp_path / name).write_text(text)
        assert read_fleet(tmp_path / name)
        return
    assert name in READERS, f"name the file after the block's language: {', '.join(READERS)}"
    READERS[name](yaml.safe_load(text) if name.endswith(("yaml", "yml")) else tomllib.loads(text))
