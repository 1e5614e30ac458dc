"""Simulate federations on one machine, with the same tasks, strategies, round engine and journal as a deployment."""

from fl.system import _nvml_check, _user_packages
from simulations.run import Progress, simulate
from simulations.scenario import Scenario

__all__ = ["Progress", "Scenario", "simulate"]

_user_packages.extend_path(__name__, __path__)
_nvml_check.enable_if_right()  # before a script selects its device
