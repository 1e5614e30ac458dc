"""The exchange of ``../sizes`` in NVIDIA FLARE 2.9: ``exchange.py job DIRECTORY BYTES ROUNDS SITES``.

The sites' first reply sets the model's size. Each site records when it receives each further model.
"""

import sys
import time
from pathlib import Path

import numpy as np

TENSORS = 50


def job(directory: str, size_bytes: str, rounds: str, sites: str) -> None:
    import deployed
    from nvflare.app_common.np.recipes.fedavg import NumpyFedAvgRecipe

    recipe = NumpyFedAvgRecipe(
        model=[0.0],
        min_clients=int(sites),
        num_rounds=int(rounds) + 2,
        train_script=__file__,
        train_args=f"site {directory} {size_bytes} {rounds}",
    )
    deployed.execute(recipe, int(sites))


def site(directory: str, size_bytes: str, rounds: str) -> None:
    import nvflare.client as flare

    flare.init()
    while flare.is_running():
        model, params = flare.receive(), {"numpy_key": np.zeros(1, np.float32)}
        if model.current_round == 0:
            params |= {f"layer{it}": np.ones(int(size_bytes) // 4 // TENSORS, np.float32) for it in range(TENSORS)}
        else:
            with (Path(directory) / f"{flare.get_site_name()}.times").open("a") as file:
                file.write(f"{time.monotonic()}\n")
            assert sum(array.nbytes for array in model.params.values()) >= int(size_bytes)
        if 1 <= model.current_round <= int(rounds):
            params = {name: array + np.float32(1) for name, array in model.params.items()}
        flare.send(flare.FLModel(params=params, meta={"NUM_STEPS_CURRENT_ROUND": 1}))
        del model, params


if __name__ == "__main__":
    {"job": job, "site": site}[sys.argv[1]](*sys.argv[2:])
