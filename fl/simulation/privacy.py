"""Checks, simulates and audits private runs: the API behind ``fl run privacy`` and ``fl run audit-privacy``."""

from simulations.privacy.audit import audit, simulate_noise_impact
from simulations.privacy.preflight import check_run

__all__ = ["audit", "check_run", "simulate_noise_impact"]
