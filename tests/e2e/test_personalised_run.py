"""Personalised runs in a real federation with secure aggregation. One site runs its tasks in pods."""

import contextlib
import json
import subprocess
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from safetensors.numpy import load_file

from edge.home import Home
from edge.runner.state.site_state import stored_runs
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.tasks.personalisation.site import stored_model
from tests.support import egress
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import FL, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = ("site-1", "site-2", "site-3")


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(contextlib.closing(LocalPods(tmp_path_factory.mktemp("cluster") / "pods")))
        centre = RealCentre(tmp_path_factory.mktemp("personalised"), sites=0)
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        centre.start_sites({"site-1": {}, "site-2": {}, "site-3": {"pods": pods.config_for(centre.folder / "site-3")}})
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre


def run(centre, folder, name, personalisation):
    """Run two rounds; return the journal, and each site's personalised model and the sizes of its replies."""
    config = {
        "run": {"name": name, "rounds": 2},
        "task": {"name": "digits", "network": "mlp", "hidden": 512},
        "round": {"min_online": 3, "quorum": 3, "deadline_s": 300.0},
        "secagg": {"weight_cap": 600},
        "personalisation": personalisation,
    }
    homes = [Home(centre.folder / site) for site in SITES]
    before = [len(egress.entries(home)) for home in homes]
    (folder / "run.toml").write_text(tomli_w.dumps(config))
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    journal = Path(json.loads(done.stdout)["journal"])
    centre.wait(lambda: load_state(journal).ended, "the run", timeout_s=800)
    state = load_state(journal)
    assert (state.status, state.warnings) == ("completed", []), state.ended
    assert (state.personalised.survivors, state.personalised.site_metrics) == (SITES, {})
    stored = [next(found for found in stored_runs(home.path) if found.run == state.run_id) for home in homes]
    replies = [entry for home, start in zip(homes, before, strict=True) for entry in egress.entries(home)[start:]]
    return journal, [stored_model(found.versions.latest()) for found in stored], replies


def test_local_tensors_are_in_no_message_and_the_global_model_is_marked_incomplete(centre, tmp_path):
    journal, models, replies = run(centre, tmp_path, "layers", {"method": "fedper", "local_layers": ["1"]})
    final, state = load_file(model_path(journal, 2)), load_state(journal)
    assert {name for name, array in final.items() if array.size} == {"3.weight", "3.bias"}
    for model in models:
        np.testing.assert_array_equal(model["3.weight"], final["3.weight"])
    assert len({model["1.weight"].tobytes() for model in models}) == len(SITES)

    # Masking hides values, but not sizes: the local layer is six times as large as everything that is shared.
    shared_bytes = sum(array.nbytes for array in final.values())
    assert shared_bytes <= max(entry["bytes"] for entry in replies) < models[0]["1.weight"].nbytes / 4
    rows = [model["1.weight"][0].tobytes() for model in models]
    at_centre = [path.read_bytes() for path in centre.home.path.rglob("*") if path.is_file()]
    assert any(final["3.weight"][0].tobytes() in content for content in at_centre)
    assert not any(row in content for row in rows for content in at_centre)

    # What the owners measure on their stored models is what the centre learnt from the masked sum.
    own = []
    for site in SITES:
        argv = [FL, "site", "personal", "evaluate", journal.name, "--home", centre.folder / site, "--json"]
        own.append(json.loads(subprocess.run(argv, capture_output=True, check=True, timeout=120).stdout))
    mean = np.average([found["metrics"]["loss"] for found in own], weights=[found["examples"] for found in own])
    assert state.personalised.metrics["loss"] == pytest.approx(mean, rel=1e-5)

    with centre.client() as client:
        model, *_ = centre.wait(client.models, "the registered model")
    assert (model.local_tensors, model.base) == (2, "")
    for command in (["evaluate", str(model.number)], ["export", str(model.number), tmp_path / "model.onnx"]):
        done = fl("model", *command, home=centre.home.path)
        assert done.returncode
        assert "lacks local tensors" in " ".join(done.stderr.split())


def test_fine_tuned_models_are_evaluated_with_a_masked_sum_of_their_own(centre, tmp_path):
    journal, models, replies = run(centre, tmp_path, "tuned", {"method": "finetune", "epochs": 3})
    state = load_state(journal)
    shared = state.round(2).evaluated["sites"]
    assert state.personalised.num_examples == shared.num_examples
    assert state.personalised.metrics["loss"] < shared.metrics["loss"]
    assert len({model["3.weight"].tobytes() for model in models}) == len(SITES)
    assert [entry["protection"] for entry in replies if entry["request"] == "personalise"] == ["none"] * len(SITES)
    assert "plain" not in {entry["protection"] for entry in replies}
