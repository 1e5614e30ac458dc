"""FedAvg in plain PyTorch, for the model zoo. It shares only the derivation of seeds with fedfleet."""

import copy
import functools
import warnings

import torch
from torch.utils.data import DataLoader

from fl.seeding import derive
from tests.support.zoo import SIZES, ZOO

ROUNDS, SEED, EPOCHS, BATCH_SIZE, RATE = 2, 5, 2, 8, 0.02
SETTINGS = {
    "run.seed": SEED,
    "training.epochs": EPOCHS,
    "training.batch_size": BATCH_SIZE,
    "training.learning_rate": RATE,
    "training.device": "cpu",
}


def call(model, inputs):
    if isinstance(inputs, dict):
        return model(**inputs)
    return model(*inputs) if isinstance(inputs, tuple) else model(inputs)


def inputs_of(batch):
    if isinstance(batch, dict):
        return {key: value for key, value in batch.items() if key != "labels"}
    return batch if torch.is_tensor(batch) else batch[0]


def loss_of(name, model, batch):
    if name == "hugging_face":
        return model(**batch).loss
    if name == "lightning":
        with warnings.catch_warnings(action="ignore"):  # about self.log without a Trainer
            return model.training_step(batch, 0)
    loss = ZOO[name].loss or torch.nn.functional.cross_entropy
    return loss(call(model, inputs_of(batch)), batch if torch.is_tensor(batch) else batch[1])


def held_out(name, site="site-1"):
    """Return a site's evaluation set as one batch."""
    return next(iter(DataLoader(ZOO[name].data(site, held_out=True), SIZES[site], collate_fn=ZOO[name].collate)))


def train(name, model, site, seed):
    entry, order = ZOO[name], torch.Generator().manual_seed(derive(seed, "order"))
    if name == "lightning":
        optimiser = model.configure_optimizers()
    else:
        optimiser = (entry.optimiser or functools.partial(torch.optim.SGD, lr=RATE, momentum=0.9))(model.parameters())
    torch.manual_seed(seed)
    for _ in range(EPOCHS):
        indices = [part.tolist() for part in torch.randperm(SIZES[site], generator=order).split(BATCH_SIZE)]
        for batch in DataLoader(entry.data(site), batch_sampler=indices, collate_fn=entry.collate):
            optimiser.zero_grad()
            loss_of(name, model.train(), batch).backward()
            optimiser.step()
    return model.state_dict()


@functools.cache
def fedavg(name, rounds=ROUNDS):
    """Return the global model after some rounds, in evaluation mode."""
    batch = held_out(name)
    torch.manual_seed(derive(derive(SEED, "initialise"), "initial parameters"))
    model = ZOO[name].model().eval()
    call(model, inputs_of(batch))  # initialises lazy modules
    for number in range(1, rounds + 1):
        seed = derive(SEED, "round", number)
        states = {site: train(name, copy.deepcopy(model), site, derive(seed, site)) for site in SIZES}
        for key, tensor in model.state_dict().items():
            if tensor.is_floating_point():
                tensor.copy_(sum(states[site][key] * size for site, size in SIZES.items()) / sum(SIZES.values()))
    return model


def assert_matches(name, model, *, is_secure=False):
    """Compare a model with the reference, within a small fraction of what training has changed."""
    tolerance = 1e-4 if is_secure else 2e-6
    expected, initial = fedavg(name).state_dict(), fedavg(name, 0).state_dict()
    assert max((expected[key] - initial[key]).abs().max() for key in expected) > 100 * tolerance
    torch.testing.assert_close(model.state_dict(), expected, atol=tolerance, rtol=0)
