"""One site's script: python train.py DATA"""

import functools
import sys

import network
import torch
from fedfleet_script import rounds

print("started")
train = network.read(f"{sys.argv[1]}/train.npz")
test = network.read(f"{sys.argv[1]}/test.npz")
model = network.build()
optimiser = torch.optim.SGD(model.parameters(), lr=0.05)
validate = functools.partial(network.evaluate, model, *test)
for _ in rounds(model, examples=len(train[1]), keep=[optimiser], evaluate=validate, alone=2):
    network.train_epoch(model, optimiser, *train)
