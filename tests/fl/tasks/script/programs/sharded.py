"""Fine-tunes a small language model on a stream, with FSDP2 over the site's ranks."""

import argparse
import itertools
import pathlib
import time

import numpy as np
import torch
from torch import distributed, nn
from torch.nn import functional

STEPS = 3
BATCH_SIZE = 4
VOCABULARY = 11


class Texts(torch.utils.data.IterableDataset):
    def __init__(self, directory, rank, ranks):
        self.tokens = (np.abs(np.load(directory / "table.npy")) * 100).astype("int64")[rank::ranks] % VOCABULARY

    def __iter__(self):
        return iter(torch.from_numpy(self.tokens))


def build():
    torch.manual_seed(1)
    blocks = [nn.Sequential(nn.Linear(7, 7), nn.Tanh()) for _ in range(2)]
    return nn.Sequential(nn.Embedding(VOCABULARY, 7), *blocks, nn.Linear(7, VOCABULARY))


def optimiser_of(model):
    return torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3)


def loss_of(model, tokens):
    return functional.cross_entropy(model(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])


def main():
    from fedfleet_script import rounds, stream
    from torch.distributed.fsdp import fully_shard

    parser = argparse.ArgumentParser()
    parser.add_argument("--data", type=pathlib.Path)
    parser.add_argument("--signals", type=pathlib.Path)
    parser.add_argument("--site")
    args = parser.parse_args()
    distributed.init_process_group("gloo")
    ranks = distributed.get_world_size()
    model = build()
    size = sum(parameter.numel() for parameter in model.parameters())
    for part in (*model[1:3], model):
        fully_shard(part)
    optimiser = optimiser_of(model)
    batches = stream(torch.utils.data.DataLoader(Texts(args.data, distributed.get_rank(), ranks), BATCH_SIZE))
    all_tokens = torch.from_numpy(Texts(args.data, 0, 1).tokens)

    @torch.no_grad()
    def evaluate():
        return {"loss": loss_of(model, all_tokens), "examples": len(all_tokens)}

    for epoch in rounds(model, examples=len(all_tokens), keep=[optimiser], evaluate=evaluate):
        for tokens in itertools.islice(batches, STEPS):
            optimiser.zero_grad()
            loss_of(model, tokens).backward()
            optimiser.step()
        own_size = sum(parameter.to_local().numel() for parameter in model.parameters())
        assert ranks == 1 or own_size < 0.6 * size, "the parameters are not sharded"
        if args.signals:
            (args.signals / f"reached-{args.site}-{distributed.get_rank()}-{epoch}").touch()
            while (args.signals / f"hold-{epoch}").exists():
                time.sleep(0.1)


if __name__ == "__main__":
    main()
