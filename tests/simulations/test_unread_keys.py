"""A key that nothing reads is neither swept nor stated, and a script's run says what it cannot do."""

import pytest

import fl
from fl import cli
from fl.errors import ConfigError
from fl.journal.event_log import load_config
from fl.report.evidence import methods
from server.commands.run.sweep import plan

SCRIPT = """
import numpy as np
from fedfleet_script import rounds, setting

model, decay = {"w": np.zeros(2, "f4")}, setting("weight_decay")
for _ in rounds(model, examples=50, evaluate=lambda: {"examples": 20, "loss": float(model["w"][0])}):
    model["w"] += 0.1
"""
OWN_FIT = """
import torch, fl

class Own(fl.Task):
    def model(self):
        return torch.nn.Linear(1, 1)

    def train_data(self, site):
        return torch.rand(8, 1), torch.rand(8, 1)

    evaluation_data = train_data

    def fit(self, model, data, training, seed):
        model.bias.data += 1 + {term}
        return {{"loss": 0.5}}
"""
DIGITS = 'run = { rounds = 2 }\ntask = { name = "digits", network = "linear" }\n'
TRAIN = 'run = { rounds = 2 }\ntask = { name = "train.py", arguments = ["{site}"] }\n'


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)

    def write(text):
        (tmp_path / "run.toml").write_text(text)
        return tmp_path / "run.toml"

    return write


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (TRAIN + '[sweep]\n"training.learning_rate" = [0.05, 0.1]', "training.learning_rate"),
        (DIGITS + 'training = { optimiser = "adam" }\n[sweep]\n"training.momentum" = [0.0, 0.9]', "training.momentum"),
    ],
)
def test_a_sweep_over_a_key_without_effect_is_refused_before_any_run(file, capsys, text, key):
    path = file(text)
    with pytest.raises(ConfigError, match="has no effect") as raised:
        plan.variants(path, {}, None)
    assert raised.value.key == f"sweep.{key}"
    assert cli.run(["sim", "sweep", str(path), "--out", "out"]) == 2
    assert f"varies {key}" in " ".join(capsys.readouterr().err.split())
    assert not (path.parent / "out").exists()


@pytest.mark.parametrize(
    "text",
    [
        TRAIN + '[sweep]\n"training.weight_decay" = [0.0, 0.1]',
        DIGITS + '[sweep]\n"training.optimiser" = ["adam", "sgd"]\n"training.momentum" = [0.0, 0.9]',
    ],
)
def test_a_key_that_some_variant_reads_is_swept(file, text):
    assert len(plan.variants(file(text), {}, None)) > 1


@pytest.mark.parametrize(("term", "status"), [("0", 2), ("training.proximal_mu", 0)])
def test_fedprox_needs_a_fit_that_reads_its_term(file, capsys, term, status):
    path = file(
        f'task = {{ name = "own_{status}:Own" }}\nstrategy = {{ name = "fedprox" }}\npopulation = {{ sites = 2 }}'
    )
    path.with_name(f"own_{status}.py").write_text(OWN_FIT.format(term=term))
    assert cli.run(["sim", "run", str(path), "--dry-run"]) == status
    assert ("fedprox, but" in capsys.readouterr().err) == bool(status)


def test_a_scripts_run_states_only_what_it_read_and_refuses_an_untrusted_export_and_statistics(file, capsys):
    path = file(TRAIN + "baseline = { learning_rate = 0.001, weight_decay = 0.25 }\npopulation = { sites = 2 }")
    assert cli.run(["sim", "run", str(path), "--out", "out"]) == 0
    out = path.parent / "out"
    text = methods.paragraph(fl.load_state(out), load_config(out))
    assert "with weight decay 0.25." in text
    assert "learning rate" not in text
    capsys.readouterr()
    assert cli.run(["model", "export", str(out), "model.onnx"]) == 2
    error = capsys.readouterr().err
    assert "exporting it runs it on this computer" in error
    assert "add --code DIR" in error
    assert cli.run(["data", "describe", str(path)]) == 2
    assert "tabular" in capsys.readouterr().err
