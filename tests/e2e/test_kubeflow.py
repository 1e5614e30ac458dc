"""The Kubeflow example and its page: compiled to YAML, and executed by kfp's local runner against a real federation."""

import json
import subprocess

import pytest
import yaml

from server.client import Client
from tests.support import kubeflow
from tests.support.kubeflow import EXAMPLE
from tests.support.sessions import Session, steps

pytestmark = [pytest.mark.federation, pytest.mark.extended]


PAGE = "docs/how-to/automate-retraining.md#use-kubeflow-pipelines"


def test_no_task_is_cached_and_only_the_release_has_the_signing_key(tmp_path):
    compiled = tmp_path / "pipeline.yaml"
    subprocess.run([kubeflow.python(), "-B", EXAMPLE / "pipeline.py", compiled], check=True)
    spec, platform = yaml.safe_load_all(compiled.read_text())
    graphs = [part["dag"]["tasks"] for part in (spec["root"], *spec["components"].values()) if "dag" in part]
    tasks = {name: task for graph in graphs for name, task in graph.items() if "condition" not in name}
    assert {name: task["cachingOptions"] for name, task in tasks.items()} == {"train": {}, "promote": {}, "release": {}}
    executors = platform["platforms"]["kubernetes"]["deploymentSpec"]["executors"]
    assert {name: [volume["secretName"] for volume in one["secretAsVolume"]] for name, one in executors.items()} == {
        "exec-train": ["fl-access"],
        "exec-promote": ["fl-access"],
        "exec-release": ["fl-access", "fl-release-key"],
    }


def test_a_model_that_passes_the_gate_is_released_and_one_that_fails_is_not(tmp_path, monkeypatch):
    (tmp_path / "kfp-env").symlink_to(kubeflow.python().parents[1])
    session = Session(tmp_path, monkeypatch)
    (execute,) = [command for command, _ in steps(PAGE) if "run_locally.py" in command]
    as_in_a_secret_volume = {execute: lambda: session.prepare("chmod 644 access/token release.key")}
    try:
        session.follow(PAGE, without=["python -m venv", "kfp-env/bin/pip"], before=as_in_a_secret_volume)
        with Client.of_home(tmp_path / ".fedfleet" / "server") as client:
            serving = client.serving("production")
            (release,) = serving.releases
            assert (release.model, release.state) == (1, "completed")
            assert [site.active for site in serving.sites] == [release.number] * 2

            # The page's last command trained model 2. Repeating it is what a retried train task does.
            *_, (start, _) = steps(PAGE)
            again = subprocess.run([*start.split(), "--json"], capture_output=True, text=True, check=True)
            assert json.loads(again.stdout)["model"] == 2

            # The run file is the same, so a cached task or a constant idempotency key would yield model 1 again.
            (tmp_path / "gate.toml").write_text("[against.accuracy]\nat_least = 0.5\n")
            log = session.prepare(f"{execute} --gate gate.toml")
            aliases = {model.number: model.aliases for model in client.models()}
            assert aliases == {1: ("production",), 2: (), 3: ()}, log
            assert [row.number for row in client.serving("production").releases] == [release.number]
    finally:
        session.end()
