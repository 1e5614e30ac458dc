import copy
import itertools

import common
import torch
import torch_parts
from common import case
from fedfleet_script import rounds, stream
from torch import nn
from torch.utils.data import DataLoader
from torch_parts import net


class Average:
    def __init__(self):
        self.weight = net.last.weight.detach().clone()


def evaluate():
    return {"logits": net(torch.from_numpy(common.held_x)), "labels": common.held_y}


def main():
    order = {"shuffle": True, "generator": torch.Generator().manual_seed(3)} if case.data == "shuffled" else {}
    batches = stream(DataLoader(torch_parts.dataset, 6, **order))
    optimiser = torch.optim.AdamW(net.parameters(), 0.05)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, 0.05, total_steps=30)
    teacher = copy.deepcopy(net.last)
    average = Average()
    keep = [average, optimiser, schedule] if case.keeps_optimiser else [average]
    steps = 0
    for epoch in rounds(net, examples=40, keep=keep, evaluate=evaluate, alone=common.EPOCHS):
        for inputs, labels in itertools.islice(batches, 5):
            if case.clears == "first" and steps % case.accumulation == 0:
                optimiser.zero_grad()
            common.step(inputs.sum(), optimiser.param_groups[0]["lr"], steps, net.norm.training)
            pull = (net.last.weight - teacher.weight.detach()).square() + (net.last.weight - average.weight).square()
            (nn.functional.cross_entropy(net(inputs), labels) + pull.sum()).backward()
            steps += 1
            if steps % case.accumulation == 0:
                optimiser.step()
                schedule.step()
                teacher.weight.data.lerp_(net.last.weight.data, 0.2)
                average.weight = average.weight.lerp(net.last.weight.data, 0.5)
                if case.clears == "last":
                    optimiser.zero_grad()
        if epoch == 0:
            net.norm.eval()
            if not case.keeps_optimiser:  # a second stage
                optimiser = torch.optim.Adam(net.parameters(), 0.01)
                schedule = torch.optim.lr_scheduler.StepLR(optimiser, 2, 0.8)


main()
torch_parts.finish()
