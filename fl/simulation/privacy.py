"""Simulates and audits private runs: the API behind ``fl privacy plan --simulate`` and ``fl privacy audit``."""

from simulations.privacy.audit import audit, simulate_noise_impact

__all__ = ["audit", "simulate_noise_impact"]
