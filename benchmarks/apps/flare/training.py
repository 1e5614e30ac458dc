"""The workload of ``../training`` with FLARE's Client API: ``training.py job DIRECTORY WAIT_S ROUNDS SITES``.

As in FLARE's examples, a site evaluates the model that it receives and then trains, so a round has one message.
"""

import sys
from pathlib import Path

import plain
from workload import Net


def job(directory: str, wait_s: str, rounds: str, sites: str) -> None:
    import deployed
    from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
    from nvflare.client.config import ExchangeFormat

    recipe = FedAvgRecipe(
        model=Net(),
        min_clients=int(sites),
        num_rounds=int(rounds),
        train_script=__file__,
        train_args=f"site {directory} {wait_s}",
        server_expected_format=ExchangeFormat.PYTORCH,
    )
    deployed.execute(recipe, int(sites))


def site(directory: str, wait_s: str) -> None:
    import nvflare.client as flare

    flare.init()
    data = Path(directory) / flare.get_site_name()
    net = Net(float(wait_s))
    while flare.is_running():
        net.load_state_dict(flare.receive().params)
        accuracy, _ = plain.evaluate(net, data)
        meta = {"NUM_STEPS_CURRENT_ROUND": plain.train(net, data)}
        flare.send(flare.FLModel(params=net.state_dict(), metrics={"accuracy": accuracy}, meta=meta))


if __name__ == "__main__":
    {"job": job, "site": site}[sys.argv[1]](*sys.argv[2:])
