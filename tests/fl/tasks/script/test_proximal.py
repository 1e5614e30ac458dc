"""FedProx for an unchanged script equals the same script with the term in its loss, and the built-in loop's."""

import numpy as np
import pytest
import torch

import fl
from fl.causes import Cause
from fl.protocol.operations import Initialise, Train
from fl.tasks import Site, TrainingConfig
from fl.tasks.trainer import loop
from tests.fl.tasks.script.test_trainer import make_site  # noqa: F401  # a fixture
from tests.support.script_projects import SCRIPT, table_of

# ruff: noqa: F811

MU = 2.0
HEAD = """\
import os, sys, numpy as np, torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from fedfleet_script import fit, rounds, setting

table = torch.from_numpy(np.load(sys.argv[2] + "/table.npy")).float()
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
local = nn.Linear(1, 1)
anchors = {}

def penalty():
    if not os.environ["OWN_MU"]:
        return 0.0
    if setting("round") not in anchors:
        anchors[setting("round")] = [w.detach().clone() for w in net.parameters()]
    pairs = zip(net.parameters(), anchors[setting("round")])
    return float(os.environ["OWN_MU"]) / 2 * sum((w - anchor).square().sum() for w, anchor in pairs)

def loss_on(rows, head=nn.Identity()):
    return (head(net(rows[:, :3])) - rows[:, 3:]).square().mean() + penalty()
"""
SGD = "torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.5)"
STEP = "opt.zero_grad(); loss_on(rows).backward(); opt.step()"
SCALER = 'scaler = torch.amp.GradScaler("cpu", init_scale={})'
SCALED = "opt.zero_grad(); scaler.scale(loss_on(rows)).backward(); {}scaler.step(opt); scaler.update()"
CLOSURE = "opt.step({}lambda: (opt.zero_grad(), loss := loss_on(rows), loss.backward())[1])"
WRAPPER = """\
class Wrapper(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)
torch.optim.SGD(local.parameters())
opt = Wrapper(net.parameters(), lr=0.05)"""
LOOPS = {
    "accumulation": (
        f"opt = {SGD}",
        "opt.zero_grad(); [(loss_on(part) / 3).backward() for part in rows.split(5)]; opt.step()",
    ),
    "clipping": (f"opt = {SGD}", STEP.replace("opt.step", "clip_grad_norm_(net.parameters(), 0.5); opt.step")),
    "clipped values": (f"opt = {SGD}", STEP.replace("opt.step", "clip_grad_value_(net.parameters(), 0.2); opt.step")),
    "scaler": (f"opt = {SGD}; {SCALER.format(1024)}", SCALED.format("clip_grad_norm_(net.parameters(), 1e30); ")),
    "scaler that skips": (
        f"opt = {SGD}; {SCALER.format(2.0**127)}",
        SCALED.format("scaler.unscale_(opt); clip_grad_norm_(net.parameters(), 0.5); "),
    ),
    "fused": (f"opt = torch.optim.Adam(net.parameters(), 0.05, fused=True); {SCALER.format(1024)}", SCALED.format("")),
    "line search": (
        'opt = torch.optim.LBFGS(net.parameters(), max_iter=3, line_search_fn="strong_wolfe")',
        CLOSURE.format(""),
    ),
    "nested step": (WRAPPER, STEP),
    "nested closure": (WRAPPER, CLOSURE.format("closure=")),
    "new optimisers": ("", f"opt = {SGD}; {STEP}"),
    "two optimisers and a local head": (
        "opt = torch.optim.SGD(net[0].parameters(), 0.05)\n"
        "other = torch.optim.SGD([*net[2].parameters(), *local.parameters()], 0.02)",
        "opt.zero_grad(); other.zero_grad(); loss_on(rows, local).backward(); opt.step(); other.step()",
    ),
}
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net
    def training_step(self, rows):
        return loss_on(rows)
    def configure_optimizers(self):
        return torch.optim.AdamW(net.parameters(), 0.05)

trainer = lightning.Trainer(accelerator="cpu", logger=False, accumulate_grad_batches=3, gradient_clip_val=0.5)
fit(trainer, Module(), torch.utils.data.DataLoader(table, batch_size=5))
"""
TRANSFORMERS = """
from transformers import Trainer, TrainingArguments

class Module(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net
    def forward(self, rows):
        return {"loss": loss_on(rows)}

options = dict(per_device_train_batch_size=5, gradient_accumulation_steps=3, learning_rate=0.05, use_cpu=True)
fit(Trainer(Module(), TrainingArguments("out", report_to=[], **options), train_dataset=[{"rows": it} for it in table]))
"""


def plain(before, step):
    loop_lines = f"for epoch in rounds(net, examples=len(table)):\n    for rows in table.split(15):\n        {step}\n"
    return f"{HEAD}\n{before}\n{loop_lines}"


def trained(make_site, source, *, mu=0.0, own_mu="", **options):
    training = TrainingConfig(epochs=2, proximal_mu=mu)
    site = make_site(source, training=training, variables={"OWN_MU": str(own_mu)}, **options)
    model = site.run(2)
    site.processes.close()
    return np.concatenate([array.ravel() for array in model.values()])


@pytest.mark.parametrize(
    "source",
    [
        *(
            pytest.param(plain(*parts), id=name, marks=() if name == "scaler that skips" else pytest.mark.extended)
            for name, parts in LOOPS.items()
        ),
        pytest.param(HEAD + LIGHTNING, id="lightning", marks=pytest.mark.extended),
        pytest.param(HEAD + TRANSFORMERS, id="transformers", marks=pytest.mark.extended),
    ],
)
def test_the_model_is_that_of_the_term_in_the_loss(make_site, source):
    np.testing.assert_allclose(trained(make_site, source, mu=MU), trained(make_site, source, own_mu=MU), atol=2e-4)


@pytest.mark.extended
def test_a_new_process_for_each_round_gives_the_same_model(make_site):
    source = plain(f"opt = {SGD}", STEP)
    loaded = trained(make_site, source, mu=MU)
    np.testing.assert_array_equal(trained(make_site, source, mu=MU, may_stay=False), loaded)
    assert np.abs(loaded - trained(make_site, source)).max() > 0.05


class Regression(fl.Task):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))

    def train_data(self, site):
        table = torch.from_numpy(table_of("north")).float()
        return torch.utils.data.TensorDataset(table[:, :3], table[:, 3:])

    evaluation_data = train_data

    def loss(self, model, inputs, targets):
        return torch.nn.functional.mse_loss(model(inputs), targets)


def test_the_update_is_that_of_the_built_in_loop(make_site):
    training = TrainingConfig(epochs=6, batch_size=45, momentum=0.5, max_gradient_norm=0.5, proximal_mu=MU)
    source = plain(*LOOPS["clipping"]).replace("split(15)", "split(45)")
    site = make_site(source, training=TrainingConfig(epochs=6), variables={"OWN_MU": ""})
    model = site.succeed(Initialise()).arrays
    update = site.succeed(Train(overrides={"proximal_mu": MU}), model, number=1).arrays
    for name, expected in loop.train(Regression(), model, Site("north"), training, seed=1).update.items():
        np.testing.assert_allclose(update[name], expected, atol=1e-6)


BY_HAND = "net.zero_grad(); loss_on(rows).backward(); [w.data.sub_(0.1 * w.grad) for w in net[0].parameters()]"


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(SCRIPT, id="numpy"),
        pytest.param(plain("", BY_HAND), id="by hand", marks=pytest.mark.extended),
        pytest.param(plain("opt = torch.optim.SGD(net[2].parameters(), 0.1)", f"{BY_HAND}; opt.step()"), id="partly"),
    ],
)
def test_a_script_that_trains_without_an_optimiser_of_torch_ends_the_run(make_site, source):
    site = make_site(source, training=TrainingConfig(proximal_mu=MU), variables={"OWN_MU": ""})
    failure = site.ask(Train(), site.succeed(Initialise()).arrays, number=1).failure
    assert "FedProx needs an optimiser of torch" in failure.reason
    assert failure.cause is Cause.FAULT
