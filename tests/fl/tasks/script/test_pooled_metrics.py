"""``fit`` gathers each example's loss, so that a language model's is pooled by tokens."""

import inspect

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch.nn import functional

import fl
from fl.protocol.operations import Evaluate, Initialise
from tests.fl.tasks.script.test_trainer import make_site  # noqa: F401  # a fixture
from tests.support import peers
from tests.support.task_projects import write

# ruff: noqa: F811

pytestmark = pytest.mark.extended


def texts(count, longest):
    generator = np.random.default_rng(longest)
    tokens = generator.integers(1, 1 + longest, (count, 12))
    tokens[np.arange(12) >= generator.integers(2, 1 + longest, (count, 1))] = 0
    return tokens


TEXTS = f"import numpy as np\n\n{inspect.getsource(texts)}"

CAUSAL = f"""{TEXTS}
import sys
from fedfleet_script import fit
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

tokens = texts(50, dict(north=4, south=8, west=12)[sys.argv[1]])
rows = [dict(input_ids=row, attention_mask=1 * (row > 0), labels=np.where(row > 0, row, -100)) for row in tokens]
model = GPT2LMHeadModel(GPT2Config(vocab_size=13, n_positions=12, n_embd=8, n_layer=1, n_head=1))
settings = TrainingArguments("out", max_steps=6, learning_rate=0.05, report_to="none", use_cpu=True)
fit(Trainer(model, settings, train_dataset=rows[30:], eval_dataset=rows[:30]))
"""
RUN = """
run = { rounds = 2 }
task = { name = "train.py", arguments = "{site}" }
population = { data = "sites" }
secagg = {}
baseline = {}
"""


def test_two_changed_lines_give_a_language_models_pooled_loss_its_interval_and_the_comparison(tmp_path):
    from transformers import GPT2Config, GPT2LMHeadModel

    sites = {"north": 4, "south": 8, "west": 12}
    write(tmp_path, {"train.py": CAUSAL, "run.toml": RUN, **{f"sites/{site}/name": site for site in sites}})
    result = fl.simulate(tmp_path / "run.toml", tmp_path / "journal")

    model = GPT2LMHeadModel(GPT2Config(vocab_size=13, n_positions=12, n_embd=8, n_layer=1, n_head=1)).eval()
    arrays = load_file(tmp_path / "journal/rounds/0002/model.safetensors")
    model.load_state_dict({name: torch.from_numpy(array) for name, array in arrays.items()})
    tokens = torch.from_numpy(np.concatenate([texts(50, longest)[:30] for longest in sites.values()]))
    logits = model(tokens, attention_mask=tokens > 0).logits
    pooled = functional.cross_entropy(logits[:, :-1].transpose(1, 2), tokens[:, 1:], ignore_index=0).item()
    loss = result.evidence.intervals.models[0]["loss"]
    assert loss.value == pytest.approx(pooled, rel=1e-4)
    assert loss.lower < pooled < loss.upper
    assert result.evidence.baseline.metrics["loss"].difference.standard_error > 0


LIGHTNING = f"""{TEXTS}
import lightning, torch, torchmetrics
from fedfleet_script import fit
from torch.nn import functional

tokens = torch.from_numpy(texts(11, 9))

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(10, 10)
        self.count = torchmetrics.SumMetric()
    def training_step(self, batch):
        return self.table(batch).sum()
    def validation_step(self, batch, index):
        logits, labels = self.table(batch[:, :-1]).transpose(1, 2), batch[:, 1:]
        self.log("val_loss", LOSS)
        self.count.update(len(batch))
        self.log_dict(dict(val_count=self.count, val_length=(batch > 0).sum(1).float().mean()))
        self.log("val_largest", float(len(batch)), reduce_fx="max")
    def on_validation_epoch_end(self):
        print(self.trainer.callback_metrics["val_loss"])
        self.count.reset()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

loader = torch.utils.data.DataLoader(tokens, 4)
fit(lightning.Trainer(logger=False), Model(), loader, loader)
"""


def token_losses(table, unpadded=0):
    tokens = torch.from_numpy(texts(11, 9))
    tokens[:unpadded] = 1
    logits = torch.from_numpy(table)[tokens[:, :-1]].transpose(1, 2)
    return functional.cross_entropy(logits, tokens[:, 1:], reduction="none")[tokens[:, 1:] > 0]


@pytest.mark.parametrize(
    "loss",
    [
        "functional.cross_entropy(logits, labels, ignore_index=0)",
        "functional.cross_entropy(logits, labels, ignore_index=0) + 0 * logits.sum() + 1",
    ],
    ids=["torch's", "composed"],
)
def test_lightnings_loss_is_a_ratio_of_tokens_and_its_other_metrics_are_means_over_sites(make_site, loss):
    site = make_site(LIGHTNING.replace("LOSS", loss))
    model = site.succeed(Initialise()).arrays
    losses = token_losses(model["table.weight"]) + ("+ 1" in loss)
    for _ in range(2):
        reply = site.succeed(Evaluate(), model)
        length = (texts(11, 9) > 0).sum(1).mean()
        others = {"count": 11, "length": length, "largest": 4}
        assert reply.metrics == pytest.approx({"loss": losses.mean().item(), **others}, rel=1e-5)
        sums = {"loss/above": losses.sum().item(), "loss/below": len(losses)}
        assert reply.sums == pytest.approx(sums | {f"{name}/site_mean": 1 for name in others}, rel=1e-5)


KERAS = f"""{TEXTS}
import os
os.environ["KERAS_BACKEND"] = "jax"
import keras
from fedfleet_script import fit

tokens = texts(11, 9)
tokens[:4] = 1  # so that the first batch has no padding
net = keras.Sequential([keras.Input((11,)), keras.layers.Embedding(10, 10)])
net.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True, ignore_class=0))
fit(net, tokens[:, :-1], tokens[:, 1:], 4, validation_data=(tokens[:, :-1], tokens[:, 1:]))
"""


@pytest.mark.download
def test_kerass_loss_is_a_ratio_of_tokens(make_site, monkeypatch):
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OWN", str(peers.python("keras")))
    site = make_site(KERAS, environment="own")
    model = {name: 50 * array for name, array in site.succeed(Initialise()).arrays.items()}
    losses = token_losses(*model.values(), unpadded=4)
    sums = site.succeed(Evaluate(), model).sums
    assert sums == pytest.approx({"loss/above": losses.sum().item(), "loss/below": len(losses)}, rel=1e-5)
