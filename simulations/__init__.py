"""Simulate federations on one machine, with the same tasks, strategies, round engine and journal as a deployment.

Start at ``run``, which takes a ``scenario``; ``app`` runs a Flower app instead. ``world`` decides what happens to the
sites, and ``engine`` how their training is computed. ``sweep``, ``baselines`` and ``report`` work on many runs.
"""

from fl.system import user_packages
from fl.system.gpu import nvml_check
from simulations.progress_line import Progress
from simulations.run import simulate
from simulations.scenario import Scenario

__all__ = ["Progress", "Scenario", "simulate"]

user_packages.extend_path(__name__, __path__)
nvml_check.enable_if_right()  # before a script selects its device
