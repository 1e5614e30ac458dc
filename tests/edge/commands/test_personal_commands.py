"""``fl site personal`` on the state that a personalised run leaves at its sites."""

import json
import shutil

import numpy as np
import pytest
import torch

from edge.runner.state.site_state import stored_runs
from fl import Digits, cli, load_model
from fl.protocol.site_state import StateRef
from fl.tasks.interface.state import SiteState
from fl.tasks.personalisation.description import RESULT as DESCRIPTION
from fl.tasks.personalisation.site import RESULT
from fl.worker.state_store import DirectoryStore
from fl.worker.state_versions import StateVersions
from simulations import Scenario, simulate

SITES = ["site-1", "site-2"]


class CustomDigits(Digits):
    pass


def simulated(directory, task="digits", **tables):
    defaults = {
        "task": {"name": task, "network": "mlp", "hidden": 8},
        "run": {"name": "heads", "rounds": 2},
        "personalisation": {"method": "fedper"},
        "population": {"sites": 2},
        "split": {"kind": "dirichlet"},
    }
    return simulate(Scenario.from_dict(defaults | tables), directory)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    directory = tmp_path_factory.mktemp("personal") / "run"
    return directory, simulated(directory)


@pytest.fixture
def journal(finished, tmp_path):
    return shutil.copytree(finished[0], tmp_path / "run")


@pytest.fixture
def personal(capsys):
    def run(*arguments):
        status = cli.run(["site", "personal", *map(str, arguments)])
        out, err = capsys.readouterr()
        return status, json.loads(out) if "--json" in arguments and not status else out + err

    return run


def test_the_owners_evaluations_add_up_to_the_one_that_the_run_reported(finished, personal):
    directory, state = finished
    results = [personal("evaluate", site, "--simulation", directory, "--json")[1] for site in SITES]

    reported, sizes = state.rounds[2].evaluated["sites"], [result["examples"] for result in results]
    assert sum(sizes) == reported.num_examples
    losses = [result["metrics"]["loss"] for result in results]
    assert np.average(losses, weights=sizes) == pytest.approx(reported.metrics["loss"])


def test_exported_models_share_the_body_and_have_their_own_heads(finished, personal, tmp_path):
    for site in SITES:
        assert personal("export", site, tmp_path / f"{site}.safetensors", "--simulation", finished[0])[0] == 0

    first, second = (load_model(Digits(network="mlp", hidden=8), tmp_path / f"{site}.safetensors") for site in SITES)
    assert torch.equal(first[1].weight, second[1].weight)
    assert not torch.equal(first[3].weight, second[3].weight)


def test_the_onnx_file_predicts_like_the_personalised_model(finished, personal, tmp_path):
    pytest.importorskip("onnxscript")
    from fl.predict import load

    for suffix in ("onnx", "safetensors"):
        assert personal("export", "site-2", tmp_path / f"model.{suffix}", "--simulation", finished[0])[0] == 0

    task, predictor = Digits(network="mlp", hidden=8), load(tmp_path / "model.onnx")
    images = task.centre_data().tensors[0]
    np.save(tmp_path / "images.npy", (16 * images[:, 0].numpy()).astype(np.uint8))
    expected = load_model(task, tmp_path / "model.safetensors")(images).softmax(1)[:, 0].detach()
    np.testing.assert_allclose(predictor.predict(tmp_path / "images.npy")["probability_0"], expected, atol=1e-5)
    assert (
        predictor.manifest.lineage.items() >= {"site": "site-2", "personalisation": "fedper", "epsilon": None}.items()
    )


def test_a_real_site_selects_by_run_and_deletes_all_of_its_state(journal, personal, tmp_path):
    home = tmp_path / "home"
    shutil.copytree(journal / "site-state/site-1", home / "site-state/_default")
    (home / "site.toml").write_text('id = "site-1"\ngateways = ["centre.invalid"]\n')

    (listed,) = personal("list", "--home", home, "--json")[1]
    assert (listed["task"], listed["method"]) == ("digits", "fedper")
    at_site = personal("evaluate", listed["name"], "--home", home, "--json")
    assert at_site == personal("evaluate", "site-1", "--simulation", journal, "--json")
    assert personal("delete", listed["id"], "--home", home)[0] == 0
    assert not list(home.glob("site-state/*/*"))
    assert "no personalised model" in personal("list", "--home", home)[1]


def test_deleting_a_simulated_sites_model_keeps_the_others(journal, personal):
    personal("delete", "site-1", "--simulation", journal)

    assert [model["name"] for model in personal("list", "--simulation", journal, "--json")[1]] == ["site-2"]


def test_a_custom_task_is_run_only_if_the_owner_names_its_code(personal, tmp_path):
    simulated(tmp_path / "run", f"{__name__}:CustomDigits", run={"rounds": 1})
    arguments = "evaluate", "site-1", "--simulation", tmp_path / "run"

    status, output = personal(*arguments)
    assert status
    assert "add --code DIR" in output
    assert personal(*arguments, "--code", tmp_path)[0] == 0


@pytest.mark.parametrize(
    ("site", "file", "damaged", "cause"),
    [
        ("site-9", "m.onnx", "", "no personalised model of 'site-9'"),
        ("site-1", "m.pt", "", ".onnx or .safetensors"),
        ("site-1", "missing/m.safetensors", "", "missing"),
        ("site-1", "m.safetensors", RESULT, "is damaged"),
        ("site-1", "m.onnx", DESCRIPTION, "is damaged"),
    ],
)
def test_a_failed_export_names_the_cause_and_writes_nothing(journal, personal, tmp_path, site, file, damaged, cause):
    for path in journal.glob(f"site-state/*/*/result-{damaged}.safetensors"):
        path.write_bytes(path.read_bytes()[:-8])

    status, output = personal("export", site, tmp_path / file, "--simulation", journal)

    assert status
    assert cause in output
    assert list(tmp_path.iterdir()) == [journal]


def test_a_diverged_model_is_not_exported(journal, personal, tmp_path):
    state = SiteState()
    state.save_result(RESULT, {"weight": np.float32([np.nan])})
    for stored in stored_runs(journal):
        stored.versions.save(state, None)

    status, output = personal("export", "site-1", tmp_path / "m.safetensors", "--simulation", journal)

    assert status
    assert "NaN or infinity" in output


def test_runs_with_the_same_name_are_selected_by_id(journal, personal, tmp_path):
    home = tmp_path / "home"
    (source, *_), store = stored_runs(journal), DirectoryStore(home / "site-state/_default", durable=False)
    for run in ("heads 1", "heads 2"):
        versions = StateVersions(store, run)
        state, _ = versions.open(StateRef(run=run))
        state.save_result(RESULT, source.versions.result(RESULT))
        versions.save(state, None)
    (home / "site.toml").write_text('id = "site-1"\ngateways = ["centre.invalid"]\n')
    first, second = personal("list", "--home", home, "--json")[1]

    assert "2 runs are named 'heads'" in personal("delete", "heads", "--home", home)[1]
    personal("delete", first["id"], "--home", home)
    assert personal("list", "--home", home, "--json")[1] == [second]


def test_a_tabular_model_is_exported_with_the_sites_own_scaling(personal, tmp_path):
    from fl import predict

    pytest.importorskip("onnxscript")
    (tmp_path / "all.csv").write_text("age,ill\n" + "".join(f"{1000 + n},{int(n > 99)}\n" for n in range(200)))
    task = {"name": "tabular", "path": str(tmp_path / "all.csv"), "columns": ["age"], "target": "ill"}
    tables = {"run": {"rounds": 5}, "population": {"sites": 2}, "personalisation": {"method": "finetune"}}
    simulate(Scenario.from_dict({"task": task | {"classes": [0, 1]}, **tables}), tmp_path / "run")

    status, output = personal("export", "site-1", tmp_path / "m.onnx", "--simulation", tmp_path / "run")

    assert not status, output
    assert predict.load(tmp_path / "m.onnx").predict({"age": [1000, 1200]})["label"].tolist() == [0, 1]
