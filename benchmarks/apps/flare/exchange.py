"""The exchange of ``../sizes`` in NVIDIA FLARE 2.9: ``exchange.py job DIRECTORY BYTES ROUNDS SITES``.

The sites' first reply sets the model's size. Each site records when it receives each further model. Three further
arguments give each site a slow connection: ``RTT_S BITS_PER_S QUANTISATION``, the last one possibly empty.
"""

import contextlib
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

TENSORS = 50
DEVIATION = 0.02
"""That of the weights, which are random, because a quantiser may compress them."""


def job(directory: str, size_bytes: str, rounds: str, sites: str, *connection: str) -> None:
    import deployed
    from nvflare.app_common.np.recipes.fedavg import NumpyFedAvgRecipe

    recipe = NumpyFedAvgRecipe(
        model=[0.0],
        min_clients=int(sites),
        num_rounds=int(rounds) + 2,
        train_script=__file__,
        train_args=f"site {directory} {size_bytes} {rounds}",
    )
    ports = []
    with contextlib.ExitStack() as stack:
        if connection:
            sys.path.append(str(Path(__file__).parents[2] / "network"))
            from relay import relay

            rtt_s, bits_per_s, quantisation = connection
            for _ in range(int(sites)):
                line = relay(deployed.SERVER_PORT, rtt_s=float(rtt_s), bits_per_s=float(bits_per_s))
                ports.append(stack.enter_context(line).port)
            if quantisation:
                _quantise(recipe, quantisation)
        deployed.execute(recipe, int(sites), ports)


def _quantise(recipe: Any, quantisation: str) -> None:
    from nvflare.app_opt.pt.quantization.dequantizer import ModelDequantizer
    from nvflare.app_opt.pt.quantization.quantizer import ModelQuantizer

    recipe.add_server_output_filter(ModelQuantizer(quantisation), tasks=["train"])
    recipe.add_client_input_filter(ModelDequantizer(), tasks=["train"])
    recipe.add_client_output_filter(ModelQuantizer(quantisation), tasks=["train"])
    recipe.add_server_input_filter(ModelDequantizer(), tasks=["train"])


def site(directory: str, size_bytes: str, rounds: str) -> None:
    import nvflare.client as flare

    flare.init()
    while flare.is_running():
        model, params = flare.receive(), {"numpy_key": np.zeros(1, np.float32)}
        if model.current_round == 0:
            draw = np.random.default_rng(0).standard_normal
            size = int(size_bytes) // 4 // TENSORS
            params |= {f"layer{it}": DEVIATION * draw(size, np.float32) for it in range(TENSORS)}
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
