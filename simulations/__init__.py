"""Simulate federations on one machine, with the same tasks, strategies, round engine and journal as a deployment."""

from simulations.run import Progress, simulate
from simulations.scenario import Scenario

__all__ = ["Progress", "Scenario", "simulate"]
