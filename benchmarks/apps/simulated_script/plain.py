"""FedAvg of sites of equal size in one loop: python plain.py SITES ROUNDS"""

import copy
import sys
from pathlib import Path

import network
import torch

sites = [(network.read(site / "train.npz"), network.read(site / "test.npz")) for site in Path(sys.argv[1]).iterdir()]
model = network.build()
optimiser = torch.optim.SGD(model.parameters(), lr=0.05)
for _ in range(int(sys.argv[2])):
    start = copy.deepcopy(model.state_dict())
    mean = {name: torch.zeros_like(tensor) for name, tensor in start.items()}
    for train, _ in sites:
        model.load_state_dict(start)
        network.train_epoch(model, optimiser, *train)
        for name, tensor in model.state_dict().items():
            mean[name] += tensor / len(sites)
    model.load_state_dict(mean)
    print(sum(network.evaluate(model, *test)["loss"] for _, test in sites) / len(sites))
