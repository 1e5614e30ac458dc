"""Secure aggregation for any Flower app, with one changed line at each end.

At the sites, with no change to the train function::

    app = ClientApp(mods=[secagg_mod])

At the server, with a strategy that needs only the mean of the sites' models (FedAvg, FedAdam, …)::

    grid = SecureGrid(grid, Credentials.from_directory(Path(context.run_config["secagg"])))

The strategy then receives a single reply for all sites: the mean of their models, their total number of examples, and
the means of their metrics. Each site's update, example count and metrics stay hidden, as in a run file with
``[secagg]``; ``SecAggSection`` has the settings. The train function replies as Flower's strategies expect: one
ArrayRecord with the received names, and a MetricRecord with ``num-examples``.
"""

from fl.aggregation.secure import Credentials
from fl.flower.secagg.mod import secagg_mod
from fl.flower.secagg.secure_grid import SecureGrid
from fl.flower.secagg.workflow import SecAggWorkflow
from fl.runfile import SecAggSection

__all__ = ["Credentials", "SecAggSection", "SecAggWorkflow", "SecureGrid", "secagg_mod"]
